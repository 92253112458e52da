"""What the file server concludes about the users of a file at home."""

import pytest

from mig.homefs.coherence.file_state import FileState


@pytest.mark.parametrize("was_reported", [False, True])
def test_a_scan_is_repeated_after_a_close_before_its_result_brings_the_guest_home(was_reported):
    use = FileState((1, 2), watched=True)
    if was_reported:
        use.opened_for_writing(77, 1.0)
    use.seen(77, 2.0)
    assert use.other == 77 and not use.uncertain
    use.closed(wrote=True)
    assert use.uncertain and not use.exclusive
    use.seen(0, 3.0)
    assert use.exclusive and not use.other
