"""Writes of up to PIPE_BUF bytes stay atomic in a pipe that processes on several nodes write, while its reader lags."""

from __future__ import annotations

import ast
import shlex
from typing import Any

import pytest

COUNT = 3000
WRITER = f"""
import os, random, sys, time
who, sizes = sys.argv[1], random.Random(sys.argv[1])
open(who, "w").close()
while not os.path.exists("go"): time.sleep(0.02)
for i in range({COUNT}):
    size = 4096 if i % 500 < 100 else sizes.randint(3, 2000)
    os.write(1, size.to_bytes(2, "big") + ((who + "\\n").encode() * size)[: size - 2])
"""
READER = """
import collections, os, time
data, at, found = bytearray(), 0, collections.Counter()
while more := os.read(0, 10000):
    data += more
    time.sleep(0.0005)
while at < len(data):
    size = max(3, int.from_bytes(data[at : at + 2], "big"))
    body, at = data[at + 2 : at + size], at + size
    found[chr(body[0]) if body == ((body[:1] + b"\\n") * size)[: size - 2] else "torn"] += 1
print(dict(found))
"""
SETUP = f"""
cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT; set -o pipefail
echo {shlex.quote(WRITER)} > writer; echo {shlex.quote(READER)} > reader
await() {{ for name; do until test -e $name; do sleep 0.05; done; done; }}
move() {{ migrate $1 $2 >&2 || touch failed; }}
"""
BOTH = "python3 writer a & echo $! > child; python3 writer b; wait"
SPLIT = "await a b; until mosps --json | grep -w $(cat child) >&2; do sleep 0.1; done; move $(cat child) n3; touch go; wait"
JOBS = {
    "two guests": "{ python3 writer a & a=$!; python3 writer b & await a b; move $a n3; move $a n2; move $! n3; touch go; wait; }"
    " | python3 reader",
    "a part and its guest": f"mosrun -N n2 sh -c '{BOTH}' | python3 reader & {SPLIT}",
    "a pipe in the guest": f"mosrun -N n2 sh -c '{{ {BOTH}; }} | python3 reader' & {SPLIT}",
}


@pytest.mark.parametrize("job", [name if name == "two guests" else pytest.param(name, marks=pytest.mark.thorough) for name in JOBS])
def test_no_record_is_torn(lab: Any, job: str) -> None:
    said = lab.run("n1", f"{SETUP}{JOBS[job]}; test ! -e failed", 1000, check=True)
    assert ast.literal_eval(said.stdout) == {"a": COUNT, "b": COUNT}


UNDER_LOCK = """
import fcntl, os, sys, time
who, lock, unlocks = sys.argv[1], getattr(fcntl, sys.argv[2]), sys.argv[3] == "unlock"
open(who, "w").close()
while not os.path.exists("go"): time.sleep(0.02)
for _ in range(30):
    with open("lock", "w") as f:
        lock(f, fcntl.LOCK_EX)
        os.write(1, (50000).to_bytes(2, "big") + (who + "\\n").encode() * 24999)
        if unlocks: lock(f, fcntl.LOCK_UN)
"""


@pytest.mark.thorough
@pytest.mark.parametrize("call", ["flock", "lockf"])
def test_output_under_a_file_lock_stays_together(lab: Any, call: str) -> None:
    job = JOBS["two guests"].replace("writer a", f"writer a {call} unlock").replace("writer b", f"writer b {call} close")
    said = lab.run("n1", f"{SETUP}echo {shlex.quote(UNDER_LOCK)} > writer; {job}; test ! -e failed", 1000, check=True)
    assert ast.literal_eval(said.stdout) == {"a": 30, "b": 30}


@pytest.mark.thorough
def test_a_guest_whose_unlock_waits_for_a_stalled_reader_can_move(lab: Any) -> None:
    writer = "flock lock sh -c ': > written; printf %200000s x'; until test -e go; do sleep 0.1; done"
    job = f'{{ mosrun -N n2 sh -c "{writer}" & await written; sleep 1; move $! n3; touch go; wait; }} | {{ await go; wc -c; }}'
    said = lab.run("n1", f"{SETUP}{job}; test ! -e failed", 1000, check=True)
    assert said.stdout == "200000\n" and "may be interleaved" in said.stderr


IN_TURNS = """
import fcntl, os, sys, time
who, way, lock = sys.argv[1], sys.argv[2], open("lock", "w")
other = "ab".replace(who, "")
acquire, release = {
    "directory": (lambda: os.mkdir("turn"), lambda: os.rmdir("turn")),
    "flag": (lambda: os.unlink(who), lambda: open(other, "w").close()),
    "trylock": (lambda: fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB), lambda: fcntl.flock(lock, fcntl.LOCK_UN)),
}[way]
open(who, "w").close()
while not os.path.exists("go"): time.sleep(0.02)
for _ in range(30):
    while True:
        try: acquire(); break
        except (FileExistsError, FileNotFoundError, BlockingIOError): time.sleep(0.001)
    os.write(1, (50000).to_bytes(2, "big") + (who + "\\n").encode() * 24999)
    release()
"""


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["directory", "flag", "trylock"])
def test_output_of_jobs_that_take_turns_stays_together(lab: Any, way: str) -> None:
    job = JOBS["two guests"].replace("writer a", f"writer a {way}").replace("writer b", f"writer b {way}").replace("touch go", "mv b go")
    said = lab.run("n1", f"{SETUP}echo {shlex.quote(IN_TURNS)} > writer; {job}; test ! -e failed", 1000, check=True)
    assert ast.literal_eval(said.stdout) == {"a": 30, "b": 30} and "interleaved" not in said.stderr


@pytest.mark.thorough
def test_output_precedes_the_release_of_a_lock_from_before_the_move(lab: Any) -> None:
    first = "exec 9> lock; flock 9; : > a; until test -e go; do :; done; yes a | head -200000; exec 9>&-; sleep 1"
    job = f"{{ sh -c '{first}' & await a; move $! n2; touch go; flock lock echo b; wait; }} | {{ await go; sleep 1; uniq; }}"
    assert lab.run("n1", f"{SETUP}{job}; test ! -e failed", 1000, check=True).stdout == "a\nb\n"


@pytest.mark.thorough
def test_a_reader_that_exits_releases_a_held_change(lab: Any) -> None:
    job = "{ mosrun -N n2 sh -c ': > a; printf %200000s x; : > b'; true; } | { await a; sleep 2; test ! -e b; }"
    assert lab.run("n1", f"{SETUP}{job} && test -e b", 1000, check=True).stderr == ""


@pytest.mark.long
def test_a_reader_that_waits_for_a_held_change_gets_it_with_a_warning(lab: Any) -> None:
    job = "{ mosrun -N n2 sh -c 'printf %200000s x & sleep 1; touch a b c; wait'; true; } | { await c; wc -c; }"
    said = lab.run("n1", SETUP + job, 1000, check=True)
    assert (said.stdout, said.stderr.count("its reader was more than 30 s behind")) == ("200000\n", 1)


@pytest.mark.thorough
def test_a_guest_whose_changes_are_held_all_the_time_can_move(lab: Any) -> None:
    writer = "n=0; until test -e go; do echo $((n++)); : > a; : > file$((n % 5000)); done"
    moves = "move $! n2; move $! n3; migrate --checkpoint $! >&2 || touch failed; move $! n2; move $! n3"
    job = f"{{ bash -c '{writer}' & await a; {moves}; touch go; wait; }} | awk '$1 != NR - 1'"
    said = lab.run("n1", f"{SETUP}{job}; test ! -e failed", 1000, check=True)
    assert said.stdout == "" and "interleaved" not in said.stderr


BY_TOKEN = """
import os, socket, subprocess, sys, time
way = sys.argv[1]
GUEST = r'''
import os, socket, sys
output, token = map(int, sys.argv[1:3])
if sys.argv[3] == "unix":
    (s := socket.socket(socket.AF_UNIX)).connect(f"\\0turns-{os.getppid()}")
    token = s.detach()
elif sys.argv[3] == "tcp":
    token = socket.create_connection(("127.0.0.1", int(sys.argv[4]))).detach()
elif sys.argv[3] == "file":
    token = os.open("turn", os.O_WRONLY)
assert os.path.isdir("/.cell")
while os.read(0, 1):
    os.write(output, b"a\\n" * 100000)
    os.write(token, b"your turn")
'''
ours, token = os.pipe()
servers = {"unix": socket.create_server(f"\\0turns-{os.getpid()}", family=socket.AF_UNIX), "tcp": socket.create_server(("127.0.0.1", 0))}
if way == "file":
    ours = os.open("turn", os.O_RDWR | os.O_CREAT)
output, number, ends = {"stderr": (1, 2, {"stderr": token}), "stdout": (2, 1, {"stdout": token, "stderr": 1})}.get(way, (1, token, {}))
command = ["mosrun", "-N", "n2", "python3", "-S", "-c", GUEST, str(output), str(number), way, str(servers["tcp"].getsockname()[1])]
guest = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[token], bufsize=0, **ends)
if way != "shared pipe":
    os.close(token)
if way in servers:
    ours = servers[way].accept()[0].detach()
for _ in range(8):
    guest.stdin.write(b".")
    while not os.read(ours, 99) and guest.poll() is None:
        time.sleep(0.001)
    os.write(1, b"b\\n")
guest.stdin.close()
sys.exit(guest.wait())
"""
SLOW_CAT = "import os, time\nwhile data := os.read(0, 16384): os.write(1, data); time.sleep(0.002)"


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["pipe", "shared pipe", "unix", "tcp", "file", "stderr", "stdout"])
def test_output_precedes_a_token(lab: Any, way: str) -> None:
    job = f"python3 -c {shlex.quote(BY_TOKEN)} '{way}' | python3 -c {shlex.quote(SLOW_CAT)} | uniq -c"
    said = lab.run("n1", SETUP + job, 1000, check=True)
    assert (said.stdout.split(), said.stderr) == (["100000", "a", "1", "b"] * 8, "")


BY_SIGNAL = """
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
if child := os.fork():
    with open("child", "w") as f: f.write(str(child))
open("b" if child else "a", "w").close()
while not os.path.exists("go"): time.sleep(0.02)
for turn in range(4):
    if turn or child: signal.sigwait([signal.SIGUSR1])
    os.write(1, (b"b\\n" if child else b"a\\n") * 100000)
    if turn < 3 or not child: os.kill(child or os.getppid(), signal.SIGUSR1)
if child: os.wait()
"""


@pytest.mark.thorough
def test_output_precedes_the_signals_between_a_part_and_its_guest(lab: Any) -> None:
    job = f"mosrun -N n2 python3 -c {shlex.quote(BY_SIGNAL)} | python3 -c {shlex.quote(SLOW_CAT)} | uniq -c & {SPLIT}"
    said = lab.run("n1", f"{SETUP}{job}; test ! -e failed", 1000, check=True)
    assert said.stdout.split() == ["100000", "a", "100000", "b"] * 4


@pytest.mark.thorough
@pytest.mark.parametrize(("kind", "address"), [("AF_UNIX", r"'\0last'"), ("AF_INET, SOCK_DGRAM", "('127.0.0.1', 7471)")])
def test_the_last_message_arrives_although_output_is_stalled(lab: Any, kind: str, address: str) -> None:
    """The reader waits for that message, so the barrier has to give up, and the exit has to wait for it."""
    start = f"import os, sys; from socket import *; s = socket({kind})"
    guest = f"{start}; os.write(1, bytes(200000)); s.connect({address}); s.send(b'last'); s.close()"
    reader = f"""{start}; s.bind({address}); s.type == SOCK_DGRAM or s.listen(); os.mkdir('a')
print((s if s.type == SOCK_DGRAM else s.accept()[0]).recv(9), len(sys.stdin.buffer.read()))"""
    job = f"{{ await a; mosrun -N n2 python3 -c {shlex.quote(guest)}; true; }} | python3 -c {shlex.quote(reader)}"
    said = lab.run("n1", SETUP + job, 1000, check=True)
    assert (said.stdout, said.stderr) == ("b'last' 200000\n", "")
