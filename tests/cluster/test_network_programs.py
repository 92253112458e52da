"""Servers and clients that nobody here wrote are moved round the pool under load, and do what they do at home."""

from __future__ import annotations

import hashlib
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.lab import logins
from tests.support.lab.helpers import migrate, where
from tests.support.lab.outsider import Outsider

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SERVERS = Path(sys.prefix) / "servers"
ROUND = ("n2", "n3", "home", "n2")
HERE = "/var/tmp/served"
USER = 65533
_ports = itertools.count(7900)


@pytest.fixture(autouse=True)
def home(lab: LabUnderTest) -> None:
    """Only n1 has the programs, their user, and an empty directory of that user's."""
    assert SERVERS.is_dir(), "nginx, PostgreSQL and others are missing: make soak fetches them"
    script = f"""set -e
if ! id served 2>/dev/null; then
    for d in {SERVERS}/usr {SERVERS}/etc {logins.LOGINS}/usr; do [ ! -d $d ] || cp -a $d/. /${{d##*/}}/; done
    ldconfig; groupadd -g {USER} served; useradd -u {USER} -g {USER} -d {HERE} -s /bin/sh -p '*' served
fi
rm -rf {HERE}; install -d -o {USER} -g {USER} {HERE}"""
    lab.run("n1", script, check=True)


@pytest.fixture
def outsider(lab: LabUnderTest) -> Iterator[Outsider]:
    o = Outsider(lab)
    yield o
    o.end()


class Load:
    """A command that the outsider runs again and again.  It must always say the line that it says before any move."""

    def __init__(self, lab: LabUnderTest, outsider: Outsider, command: str) -> None:
        found = f"export PATH=$PATH:{SERVERS}/usr/bin:{logins.LOGINS}/usr/bin LD_LIBRARY_PATH={SERVERS}/usr/lib/x86_64-linux-gnu"
        self.lab, self.said = lab, list[str]()
        again = f'{found}; set -o pipefail; until read -t 0; do ({command}) </dev/null 2>&1 || echo "status $?"; done'
        self._process = outsider.start(["bash", "-c", again])
        self._reader = threading.Thread(target=lambda: [self.said.append(line.strip()) for line in self._process.stdout], daemon=True)
        self._reader.start()

    def goes_on(self) -> None:
        n = len(self.said)
        self.lab.wait_for(lambda: len(self.said) > n + 1, "it is served")
        assert len(set(self.said)) == 1, self.said

    def end(self) -> str:
        """What it has said each time."""
        self._process.stdin.close()
        self._reader.join()
        [said] = set(self.said)
        return said


def go_round(lab: LabUnderTest, pid: int, *goes_on: Callable[[], object]) -> None:
    """It is at work wherever it is."""
    for to in (*ROUND, None):
        for wait in goes_on:
            wait()
        if to is not None:
            migrate(lab, pid, to)


def grows(lab: LabUnderTest, count: Callable[[], int]) -> Callable[[], object]:
    def wait() -> None:
        before = count()
        lab.wait_for(lambda: count() > before, "it gets on")

    return wait


def serve(lab: LabUnderTest, command: str, port: int) -> int:
    pid = lab.spawn("n1", ["sh", "-c", f"exec {command}"], USER, cwd=HERE)
    lab.wait_for(lambda: f":{port} " in lab.run("n1", "ss -tln").stdout or not lab.alive("n1", pid), "it listens")
    assert lab.alive("n1", pid), lab.output("n1", pid)
    return pid


def put(lab: LabUnderTest, name: str, data: str | bytes) -> None:
    lab.run("n1", f"mkdir -p $(dirname {name}); cat > {name}", USER, input=data, cwd=HERE, check=True)


NGINX = """daemon off; worker_processes 2; pid nginx.pid; error_log errors; events {{ }}
http {{ access_log off; sendfile on; {temporary} server {{ listen {port}; root www; }} }}"""


def test_nginx(lab: LabUnderTest, outsider: Outsider) -> None:
    port, data = next(_ports), os.urandom(4 << 20)
    put(lab, "www/file", data)
    temporary = " ".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    put(lab, "nginx.conf", NGINX.format(port=port, temporary=temporary))
    server, url = serve(lab, f"/usr/sbin/nginx -p {HERE} -e errors -c nginx.conf", port), f"http://{outsider.home}:{port}/file"
    loads = [Load(lab, outsider, f"{get} {url} | sha256sum") for get in ("curl -fsS --noproxy '*'", "wget --no-proxy -t 1 -qO-")]
    go_round(lab, server, *(load.goes_on for load in loads))
    assert {load.end().split()[0] for load in loads} == {hashlib.sha256(data).hexdigest()}
    assert lab.path("n1", f"{HERE}/errors").read_text() == ""


def test_redis(lab: LabUnderTest, outsider: Outsider) -> None:
    port = next(_ports)
    lab.run("n1", f"ln -s $(command -v redis-check-rdb) {HERE}/redis-server", check=True)
    server, there = serve(lab, f"./redis-server --port {port} --protected-mode no --save ''", port), f"-h {outsider.home} -p {port}"
    load = Load(lab, outsider, f"redis-benchmark {there} -c 100 -n 3000 incr n >/dev/null && redis-cli {there} getdel n")
    go_round(lab, server, load.goes_on)
    assert load.end() == "3000"


def test_rsync(lab: LabUnderTest, outsider: Outsider, tmp_path: Path) -> None:
    port = next(_ports)
    lab.run("n1", "mkdir files; for i in $(seq 100); do head -c 30000 /dev/urandom > files/$i; done", USER, cwd=HERE, check=True)
    put(lab, "rsyncd.conf", f"use chroot = no\nreverse lookup = no\nlog file = {HERE}/log\n[files]\npath = {HERE}/files\n")
    server = serve(lab, f"rsync --daemon --no-detach --config rsyncd.conf --port {port} </dev/null", port)
    fetch = f"cd {tmp_path}; rm -rf got; rsync -r rsync://{outsider.home}:{port}/files got && cat got/{{1..100}} | sha256sum"
    load = Load(lab, outsider, fetch)
    go_round(lab, server, load.goes_on)
    assert load.end() == lab.run("n1", "cat $(seq 100) | sha256sum", cwd=f"{HERE}/files").stdout.strip()


def test_sshd_with_a_session(lab: LabUnderTest, outsider: Outsider, tmp_path: Path) -> None:
    port, key = next(_ports), tmp_path / "key"
    lab.run("n1", "for k in host user; do ssh-keygen -q -t ed25519 -N '' -f $k; done", USER, cwd=HERE, check=True)
    key.write_text(lab.path("n1", f"{HERE}/user").read_text())
    key.chmod(0o600)
    options = f"-h {HERE}/host -o AuthorizedKeysFile={HERE}/user.pub -o StrictModes=no -o PidFile=none"
    server = serve(lab, f"/usr/sbin/sshd -D -e -f /dev/null -p {port} {options}", port)
    trusting = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR -o BatchMode=yes"
    ssh = f"ssh -F none {trusting} -i {key} -p {port} served@{outsider.home}"
    session = outsider.start(["sh", "-c", f"PATH=$PATH:{logins.LOGINS}/usr/bin exec {ssh} sh"])
    numbers = itertools.count(1)

    def counts_on() -> None:
        print("echo $((n += 1))", file=session.stdin, flush=True)
        assert session.stdout.readline() == f"{next(numbers)}\n"
        assert outsider.run(["sh", "-c", f"PATH=$PATH:{logins.LOGINS}/usr/bin exec {ssh} id -un </dev/null"]) == "served\n"

    go_round(lab, server, counts_on)
    session.communicate("exit 7\n")
    assert session.returncode == 7


ENDLESS = """
import hashlib, os, select, socket, sys
s = socket.create_server(("", 80))
print("listens", flush=True)
c, sent = s.accept()[0], hashlib.sha256()
c.recv(9999)
c.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n")
while not select.select([sys.stdin], [], [], 0.05)[0]:
    c.sendall(data := os.urandom(1 << 16))
    sent.update(data)
print(sent.hexdigest())
"""


@pytest.mark.parametrize("get", ["curl -fsS --noproxy '*' -o got", "wget --no-proxy -t 1 -qO got"], ids=["curl", "wget"])
def test_a_download(lab: LabUnderTest, outsider: Outsider, get: str) -> None:
    server, got = outsider.start(["python3", "-c", ENDLESS]), lab.path("n1", f"{HERE}/got")
    assert server.stdout.readline() == "listens\n"
    pid = lab.spawn("n1", ["sh", "-c", f"exec {get} http://{outsider.addr}/"], USER, cwd=HERE)
    go_round(lab, pid, grows(lab, lambda: got.stat().st_size if got.exists() else 0))
    sent = server.communicate()[0].strip()
    lab.wait_for(lambda: not lab.alive("n1", pid), "it ends")
    assert hashlib.sha256(got.read_bytes()).hexdigest() == sent and lab.output("n1", pid) == ""


class Postgres:
    """A server, which stays at home."""

    def __init__(self, lab: LabUnderTest) -> None:
        self.lab, self.port = lab, next(_ports)
        self.bin = lab.run("n1", "ls -d /usr/lib/postgresql/*/bin", check=True).stdout.split()[-1]
        lab.run("n1", f"{self.bin}/initdb -N -D db", USER, cwd=HERE, check=True)
        self.pid = serve(lab, f"{self.bin}/postgres -D db -p {self.port} -k {HERE} -F", self.port)
        lab.wait_for(lambda: lab.run("n1", self.client("pg_isready"), USER).returncode == 0, "it answers")

    def client(self, program: str) -> str:
        return f"{self.bin}/{program} -h 127.0.0.1 -p {self.port}"

    def ask(self, question: str) -> str:
        return self.lab.run("n1", f"{self.client('psql')} -Atc '{question}' postgres", USER, check=True).stdout.strip()


@pytest.fixture
def postgres(lab: LabUnderTest, home: None) -> Iterator[Postgres]:
    server = Postgres(lab)
    yield server
    lab.run("n1", f"{server.bin}/pg_ctl stop -D db -m immediate", USER, cwd=HERE, check=True)


def test_pgbench(lab: LabUnderTest, postgres: Postgres) -> None:
    """Each transaction adds the same amount to an account, a teller and a branch, and notes it."""
    lab.run("n1", f"{postgres.client('pgbench')} -i postgres", USER, check=True)
    pid = lab.spawn("n1", f"{postgres.client('pgbench')} -n -c 4 -j 2 -T 3600 postgres".split(), USER)
    go_round(lab, pid, grows(lab, lambda: int(postgres.ask("select count(*) from pgbench_history"))))
    sums = {"abalance": "accounts", "tbalance": "tellers", "bbalance": "branches", "delta": "history"}
    totals = postgres.ask("select " + ", ".join(f"(select sum({column}) from pgbench_{table})" for column, table in sums.items()))
    assert len(set(totals.split("|"))) == 1 and "error" not in lab.output("n1", pid)
    assert postgres.ask("select count(*) from pg_stat_activity where application_name = $$pgbench$$") == "4"


APPLICATION = """
import sys, psycopg2
from wsgiref.simple_server import make_server
db = psycopg2.connect(host=sys.argv[1], port=sys.argv[2], dbname="postgres")
def visit(request, begin):
    with db, db.cursor() as c:
        c.execute("insert into visits values (current_user) returning *")
        begin("200 OK", [])
        return [f"hello, {c.fetchone()[0]}\\n".encode()]
make_server("", int(sys.argv[3]), visit).serve_forever()
"""


def test_a_web_application_with_its_database_by_unix_socket(lab: LabUnderTest, outsider: Outsider, postgres: Postgres) -> None:
    port = next(_ports)
    postgres.ask("create table visits (who text)")
    put(lab, "application.py", APPLICATION)
    server = serve(lab, f"/usr/bin/python3 application.py {HERE} {postgres.port} {port}", port)
    load = Load(lab, outsider, f"curl -fsS --noproxy '*' http://{outsider.home}:{port}/")
    go_round(lab, server, load.goes_on)
    assert load.end() == "hello, served" and int(postgres.ask("select count(*) from visits")) == len(load.said)


RANKS = """
import os, time
from mpi4py import MPI
world, rounds = MPI.COMM_WORLD, 0
with open(f"rank{world.rank}", "w") as f:
    f.write(str(os.getpid()))
while not world.bcast(os.path.exists("enough")):
    rounds += 1
    assert world.allgather(bytes([world.rank, rounds % 256]) * 50_000) == [bytes([r, rounds % 256]) * 50_000 for r in range(world.size)]
    if world.rank == 0:
        print(rounds, flush=True)
    time.sleep(0.02)
world.barrier()
if world.rank == 0:
    print("done")
"""


def test_ranks_of_open_mpi_on_two_nodes(lab: LabUnderTest) -> None:
    """As docs/render-farm.md starts them."""
    put(lab, "ranks.py", RANKS)
    quiet = "--oversubscribe --mca mca_base_component_show_load_errors 0"  # it is unpacked, so some links to libraries are missing
    command = f"PMIX_MCA_gds=hash exec mpirun.openmpi {quiet} --mca btl tcp,self -n 2 mosrun /usr/bin/python3 ranks.py"
    run = lab.spawn("n1", ["sh", "-c", command], USER, cwd=HERE)
    lab.wait_for(lambda: "\n" in lab.output("n1", run), "they begin")
    assert lab.output("n1", run).startswith("1\n"), lab.output("n1", run)
    goes_on = grows(lab, lambda: len(lab.output("n1", run)))
    ranks = [int(lab.path("n1", f"{HERE}/rank{r}").read_text()) for r in range(2)]
    for rank, to in ((0, "n2"), (1, "n3"), (0, "n3"), (1, "home"), (1, "n2")):
        migrate(lab, ranks[rank], to)
        goes_on()
    assert [where(lab, pid) for pid in ranks] == ["n3", "n2"]
    put(lab, "enough", "")
    lab.wait_for(lambda: not lab.alive("n1", run), "they end")
    *rounds, last = lab.output("n1", run).splitlines()
    assert last == "done" and rounds == [str(n + 1) for n in range(len(rounds))]
