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
@pytest.mark.thorough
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
    said = lab.run("n1", f"{SETUP}{job} && test -e b", 1000, check=True)
    assert "interleaved" not in said.stderr and "would have failed (EPIPE)" in said.stderr


@pytest.mark.long
def test_a_reader_that_waits_for_a_held_change_gets_it_with_a_warning(lab: Any) -> None:
    job = "{ mosrun -N n2 sh -c 'printf %200000s x & sleep 1; touch a b c; wait'; true; } | { await c; wc -c; }"
    said = lab.run("n1", SETUP + job, 1000, check=True)
    assert (said.stdout, said.stderr.count("its reader has read nothing for 30 s")) == ("200000\n", 1)


@pytest.mark.thorough
def test_a_guest_whose_changes_are_held_all_the_time_can_move(lab: Any) -> None:
    writer = "n=0; until test -e go; do echo $((n++)); : > a; : > file$((n % 5000)); done"
    moves = "move $! n2; move $! n3; migrate --checkpoint $! >&2 || touch failed; move $! n2; move $! n3"
    job = f"{{ bash -c '{writer}' & await a; {moves}; touch go; wait; }} | awk '$1 != NR - 1'"
    said = lab.run("n1", f"{SETUP}{job}; test ! -e failed", 1000, check=True)
    assert said.stdout == "" and "interleaved" not in said.stderr


BY_TOKEN = """
import os, socket, subprocess, sys, time
way, output, number, keeps = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4] == "shared"
GUEST = r'''
import os, socket, sys
way, output, token = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
if way == "unix":
    (s := socket.socket(socket.AF_UNIX)).connect(f"\\0turns-{os.getppid()}")
    token = s.detach()
elif way == "tcp":
    token = socket.create_connection(("127.0.0.1", int(sys.argv[4]))).detach()
elif "file" in way:
    token = os.open("turn", os.O_WRONLY)
assert os.path.isdir("/.cell")
while order := os.read(0, 1):
    if order == b"b":
        os.write(token, bytes(1 << 20))
        continue
    os.write(output, b"a\\n" * 100000)
    os.write(token, b"your turn")
'''
stdout = os.dup2(1, 20)
ours, first = os.openpty() if way == "terminal" else os.pipe()
token = os.dup2(first, 21)
os.close(first)
servers = {"unix": socket.create_server(f"\\0turns-{os.getpid()}", family=socket.AF_UNIX), "tcp": socket.create_server(("127.0.0.1", 0))}
if "file" in way:
    ours = os.open("turn", os.O_CREAT | (os.O_RDWR if way == "file" else os.O_RDONLY))
command = ["mosrun", "-N", "n2", "python3", "-S", "-c", GUEST, way, str(output), str(number), str(servers["tcp"].getsockname()[1])]
redirect = f'exec "$@" >/dev/null {output}>&{stdout} {number}>&{token} {stdout}>&- {token}>&-'
guest = subprocess.Popen(["bash", "-c", redirect, "-", *command], stdin=subprocess.PIPE, pass_fds=[stdout, token], bufsize=0)
if not keeps:
    os.close(token)
if way in servers:
    ours = servers[way].accept()[0].detach()
for _ in range(8):
    left = way == "bulk" and guest.stdin.write(b"b") << 20
    while left:
        left -= len(os.read(ours, left))
    guest.stdin.write(b".")
    while not os.read(ours, 99) and guest.poll() is None:
        time.sleep(0.001)
    os.write(1, b"b\\n")
guest.stdin.close()
sys.exit(guest.wait())
"""
SLOW_CAT = "import os, time\nwhile data := os.read(0, 16384): os.write(1, data); time.sleep(0.002)"
WAYS = ["pipe 1 3 own", "pipe 1 2 own", "pipe 2 1 own", "pipe 3 1 own", "unix 1 3 own", "tcp 1 3 own", "tcp 4 3 own", "file 1 3 own"]
WAYS += ["pipe 1 3 shared", "pipe 2 1 shared", "pipe 3 2 shared", "bulk 1 3 own", "bulk 2 1 shared", "terminal 1 2 own", "own_file 1 3 own"]
"""How the token goes, the guest's descriptors for output and token, and whether the token's pipe has another writer."""


@pytest.mark.thorough
@pytest.mark.parametrize("way", WAYS)
def test_output_precedes_a_token(lab: Any, way: str) -> None:
    job = f"python3 -c {shlex.quote(BY_TOKEN)} {way} | python3 -c {shlex.quote(SLOW_CAT)} | uniq -c"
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
    assert (said.stdout, said.stderr.count("has read nothing for 5 s")) == ("b'last' 200000\n", 1)


MESSAGE = "mosrun -N n2 sh -c ': > a; printf %200000s x; echo message >&2'; true"


@pytest.mark.thorough
@pytest.mark.parametrize("reader", ["slow", "pager"])
def test_a_message_waits_without_a_warning_for_a_reader_that_will_go_on(lab: Any, reader: str) -> None:
    """The message is in a pipe that the reader does not read, so the reader can check that it has not come early."""
    pause = "for i in $(seq 14); do head -c 4096; sleep 0.5; done" if reader == "slow" else "sleep 7"
    script = f"#!/bin/sh\nuntil test -e a; do sleep 0.05; done; {pause}; test -s messages && touch failed; cat"
    job = f"echo {shlex.quote(script)} > {reader}; chmod +x {reader}; "
    job += f"{{ {{ {MESSAGE}; }} 3>&- | ./{reader} | wc -c >&3; }} 2>&1 | cat > messages"
    said = lab.run("n1", f"{SETUP}exec 3>&1; {job}; cat messages; test ! -e failed", 1000, check=True)
    assert said.stdout == "200000\nmessage\n"


@pytest.mark.thorough
def test_closing_standard_error_at_the_exit_gives_no_warning_however_late_the_reader(lab: Any) -> None:
    job = "{ mosrun -N n2 sh -c ': > a; printf %200000s x; exec 2>&-; sleep 0.1'; true; } | { await a; sleep 7; wc -c; }"
    said = lab.run("n1", SETUP + job, 1000, check=True)
    assert (said.stdout, said.stderr) == ("200000\n", "")


@pytest.mark.thorough
@pytest.mark.parametrize(("message", "to"), [("echo message >&2", "n3"), ("true", "home")])
def test_a_move_that_cannot_wait_for_the_reader_gives_a_warning(lab: Any, message: str, to: str) -> None:
    writer = f"printf %200000s x; {message}; printf written > /proc/self/comm; until test -e go; do sleep 0.05; done"
    job = f"{{ mosrun -N n2 sh -c '{writer}' & read -r < /tmp/move-now; move $! {to}; touch go; wait; }} | {{ await go; wc -c; }}"
    shell = lab.spawn("n1", f"mkfifo /tmp/move-now; {SETUP}{job}; rm /tmp/move-now; test -e failed || echo moved", 1000)
    lab.wait_for(lambda: lab.run("n2", ["pgrep", "-x", "written"]).stdout, "the guest has written")
    lab.run("n1", "echo > /tmp/move-now", 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", shell), "the end")
    assert all(part in lab.output("n1", shell) for part in ("200000\n", "may be interleaved", "moved\n"))


ALTERNATES = """
import os, random
for i in range(20000): os.write(random.choice((1, 2, 3)), b"%d\\n" % i)
"""


@pytest.mark.thorough
def test_a_guest_that_alternates_between_shared_pipes_loses_nothing(lab: Any) -> None:
    guest = f"mosrun -N n2 python3 -c {shlex.quote(ALTERNATES)}; true"
    job = f"{{ {{ {{ {guest}; }} | cat > 1; }} 2>&1 | cat > 2; }} 3>&1 | cat > 3; sort -cn 1 && sort -cn 2 && sort -cn 3"
    lab.run("n1", f"{SETUP}{job} && sort -mn 1 2 3 | cmp - <(seq 0 19999)", 1000, check=True)


@pytest.mark.thorough
@pytest.mark.parametrize("opens", ["echo more > $pipe", "exec 5> $pipe", "exec 5< $pipe"])
def test_a_writer_that_opens_the_pipe_after_the_move_causes_a_warning(lab: Any, opens: str) -> None:
    guest = "echo $BASHPID > pid; exec mosrun -N n2 sh -c 'echo first; until test -e go; do sleep 0.05; done'"
    job = f"{{ {guest}; }} | {{ read; : > a; cat; }} & await a; pid=$(< pid); pipe=/proc/$pid/fd/1; {opens}; touch go"
    said = lab.run("n1", f"{SETUP}{job}; while test -e /proc/$pid; do sleep 0.05; done; exec 5>&-; wait", 1000, check=True)
    assert ("has opened that pipe after the move" in said.stderr) == (">" in opens)


@pytest.mark.thorough
def test_a_guest_exits_while_the_end_of_its_bulk_output_waits_for_a_shared_pipe(lab: Any) -> None:
    """The relay holds the last byte until the slow reader of standard error has caught up, and must not miss the end behind it."""
    job = "import os; [os.write(1, bytes(1 << 16)) for _ in range(64)]; os.write(2, bytes(100000)); os.write(1, b'.'); os._exit(0)"
    line = f'{{ mosrun -N n2 /usr/bin/python3 -S -c "{job}" </dev/null | wc -c >&3; }} 2>&1 | {{ head -c 1; sleep 1; cat; }} >/dev/null'
    assert lab.run("n1", f"exec 3>&1; {line}", 1000, check=True).stdout == f"{(4 << 20) + 1}\n"


@pytest.mark.thorough
@pytest.mark.parametrize("first", [":", "read", "until read -t 0; do sleep 0.05; done"])
def test_a_guest_that_polls_a_shared_input_finds_it_or_gets_a_warning(lab: Any, first: str) -> None:
    job = f"mosrun -N n2 bash -c '{first}; while read -t 0 && read n && ((n < 5)); do :; done'"
    said = lab.run("n1", f"seq 5 | {{ {job}; cat; }}", 1000, check=True)
    assert ("has polled" in said.stderr) == bool(said.stdout), said


@pytest.mark.thorough
@pytest.mark.parametrize(("uid", "starts"), [(1000, 12), (0, 3)], ids=["by exec", "by a dump"])
def test_the_first_poll_of_a_new_job_finds_its_own_input(lab: Any, uid: int, starts: int) -> None:
    lab.admit_as_real(uid != 0)
    job = "exec mosrun -N n2 bash -c 'read -t 0 && test -d /.cell && cmp - <(seq 30000)'"
    start = f"seq 30000 | {{ until read -t 0; do sleep 0.01; done; {job}; }}"
    lab.run("n1", f"for i in $(seq {starts}); do {start} || exit; done", uid, check=True)
