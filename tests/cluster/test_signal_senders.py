"""A signal that reaches a guest through home has its sender's PID and user ID, and the value of sigqueue(3)."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate, servant
from tests.support.lab.split import child, parent, wait_until_listed

pytestmark = pytest.mark.thorough

SI_USER, SI_QUEUE, VALUE = 0, -1, 0xFEDC_BA98_7654_3210
SIGNALS = """
import struct
libc = ctypes.CDLL(None)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
def take():
    info = ctypes.create_string_buffer(128)
    assert libc.sigwaitinfo((1 << signal.SIGRTMIN - 1).to_bytes(128, 'little'), info) == signal.SIGRTMIN
    return list(struct.unpack_from('=8xi4xiIQ', info))
def queue(pid, value):
    return libc.sigqueue(pid, int(signal.SIGRTMIN), ctypes.c_uint64(value))
"""


@pytest.mark.parametrize("node", ["n2", "home"])
def test_the_root_and_a_child_see_the_sender(lab: Any, node: str) -> None:
    with parent(lab) as s, servant(lab) as user, servant(lab, uid=0) as root:
        for each in (s, user, root):
            each.do(SIGNALS)
        pid = child(lab, s)
        if node == "home":
            s.move(node)
        for target, take in ((s.pid, "take()"), (pid, f"ask({pid}, 'take()')")):
            for sender, uid in ((user, 1000), (root, 0)):
                sender.do(f"os.kill({target}, signal.SIGRTMIN); queue({target}, {VALUE})")
                assert [s.ask(take), s.ask(take)] == [[SI_USER, sender.pid, uid, 0], [SI_QUEUE, sender.pid, uid, VALUE]]
        s.do(f"tell({pid}, 'os._exit(0)'); wait({pid})")
        assert s.end() == 0 and s.last_words() == ""


def test_its_parent_is_the_sender_although_a_placeholder_has_that_pid(lab: Any) -> None:
    take = "signal.pthread_sigmask(0, [10]); print(flush=True); i = signal.sigwaitinfo([10]); print(i.si_code, i.si_pid, i.si_uid)"
    with servant(lab) as s:
        s.do(f"p = subprocess.Popen(['python3', '-Sc', 'import signal; {take}'], stdin=-3, stdout=-1); p.stdout.readline()")
        migrate(lab, s.ask("p.pid"), "n2")
        assert s.ask("p.send_signal(10), p.stdout.read().decode(), p.wait()") == (None, f"{SI_USER} {s.pid} 1000\n", 0)


def test_a_user_namespace_maps_the_sender_as_at_home(lab: Any) -> None:
    with servant(lab, wrapper=["unshare", "--map-user=7", "--map-group=7"]) as s, servant(lab) as user:
        s.do(SIGNALS)
        s.move("n2")
        user.do(f"os.kill({s.pid}, signal.SIGRTMIN)")
        assert s.ask("take()") == [SI_USER, user.pid, 7, 0]


@pytest.mark.parametrize("answer", ["libc.kill(take()[1], int(signal.SIGWINCH))", "queue(take()[1], 1)"])
def test_an_answer_that_misses_the_sender_is_reported(lab: Any, answer: str) -> None:
    with servant(lab) as s, servant(lab) as user:
        s.do(SIGNALS)
        s.move("n2")
        s.begin(answer)
        user.do(f"os.kill({s.pid}, signal.SIGRTMIN)")
        s.answer()
        assert s.end() == 0 and f"process {user.pid} does not exist" in s.last_words()


def test_a_part_and_its_parent_answer_each_other(lab: Any) -> None:
    with parent(lab) as s:
        s.do(SIGNALS)
        pid = child(lab, s)
        migrate(lab, pid, "n3")
        s.do(f"os.kill({pid}, signal.SIGRTMIN); queue({pid}, {VALUE})")
        assert s.ask(f"ask({pid}, '[take(), take()]')") == [[SI_USER, s.pid, 1000, 0], [SI_QUEUE, s.pid, 1000, VALUE]]
        s.do(f"ask({pid}, '[os.kill({s.pid}, signal.SIGRTMIN), queue({s.pid}, {VALUE})]')")
        assert s.ask("take(), take()") == ([SI_QUEUE, pid, 1000, 0], [SI_QUEUE, pid, 1000, VALUE])
        s.do(f"tell({pid}, 'os._exit(0)'); wait({pid})")
        assert s.end() == 0 and s.last_words() == ""


def test_a_signal_to_the_group_reaches_a_part_and_its_child_once_with_the_sender(lab: Any) -> None:
    with parent(lab) as s, servant(lab) as user:
        s.do(SIGNALS)
        pid = child(lab, s, "CHILDREN.clear(); grandchild = start()")
        wait_until_listed(lab, grandchild := s.ask(f"ask({pid}, 'grandchild')"))
        migrate(lab, pid, "n3")
        user.do(f"os.killpg({s.ask('os.getpgid(0)')}, {signal.SIGRTMIN:d})")
        assert s.ask(f"ask({pid}, '[take(), ask({grandchild}, \"take()\")]')") == [[SI_USER, user.pid, 1000, 0]] * 2
        s.do("os.kill(0, signal.SIGRTMIN)")
        assert s.ask(f"ask({pid}, '[take(), ask({grandchild}, \"take()\")]')") == [[SI_USER, s.pid, 1000, 0]] * 2


def test_a_signal_to_its_group_reaches_the_youngest_child_of_a_part_and_its_own_part(lab: Any) -> None:
    with parent(lab) as s:
        s.do(SIGNALS)
        s.do("def start_alone(): return start(''.join(f'os.close({n});' for n in range(3, 64) if os.path.exists(f'/dev/fd/{n}')))")
        pid = child(lab, s)
        migrate(lab, pid, "n3")
        wait_until_listed(lab, nested := s.ask(f"ask({pid}, 'start_alone()')"))
        migrate(lab, nested, "n2")
        s.do(f"young = ask({pid}, 'start()'); os.kill(0, signal.SIGRTMIN)")
        for member in (s.ask("young"), nested):
            assert s.ask(f"ask({pid}, 'ask({member}, \"take()[1]\")')") == s.pid


def test_a_guest_that_asks_for_it_on_its_host_is_signalled_at_its_parents_death(lab: Any) -> None:
    guest = "import ctypes, os, time; ctypes.CDLL(None).prctl(1, 15); print(os.path.isdir('/.cell'), flush=True); time.sleep(3600)"
    with servant(lab) as s:
        s.do(f"p = subprocess.Popen(['mosrun', '-N', 'n2', 'python3', '-Sc', {guest!r}], stdin=-3, stdout=-1, stderr=-3)")
        assert s.ask("p.stdout.readline()") == b"True\n"
        pid = s.ask("p.pid")
        assert s.end() == 0
        lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")


ORPHAN = """
import ctypes, os, signal, sys
first, second = signal.SIGRTMIN, signal.SIGRTMIN + 1
signal.pthread_sigmask(signal.SIG_BLOCK, [first, second, signal.SIGUSR1])
ask = lambda sig: ctypes.CDLL(None).prctl(1, int(sig))
ask(first)
print(os.getpid(), flush=True)
signal.sigwait([signal.SIGUSR1])
exec(sys.argv[1])
info = signal.sigwaitinfo([first, second])
while info:
    print("first" if info.si_signo == first else "second")
    info = signal.sigtimedwait([first, second], 2)
"""


@pytest.mark.parametrize(("on_host", "arrives"), [("", "first"), ("ask(first)", "first"), ("ask(second)", "second")])
def test_only_the_last_parent_death_signal_arrives_and_once(lab: Any, on_host: str, arrives: str) -> None:
    mark = "open('/proc/locks').close()"  # its event follows the report of the request
    shell = lab.spawn("n1", ["sh", "-c", 'python3 -Sc "$0" "$1" & wait', ORPHAN, f"{on_host}\n{mark}"], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", shell), "the PID of the guest")
    migrate(lab, pid := int(lab.output("n1", shell)), "n2")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows what it has done")
    lab.wait_for(lambda: lab.run("n1", f"ps -o stat= -p {pid}").stdout.startswith("S"), "its deputy is idle")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert [line for line in lab.output("n1", shell).splitlines() if line in ("first", "second")] == [arrives]
