"""The two builds of the relay that its tests run against: the installed one, and one with AddressSanitizer and UBSan."""

from __future__ import annotations

import pytest

both_builds = pytest.mark.parametrize("relay_build", ["installed", pytest.param("sanitized", marks=pytest.mark.thorough)], indirect=True)
