"""Jobs that use TCP and UDP among their own processes get checkpoints, and resume with their connections."""

from __future__ import annotations

import time

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import Surviving, checkpoints, restart_home
from tests.support.lab.helpers import servant

GUARD = "n3"


class Talking(Surviving):
    """``talking.py``, of which there is a checkpoint with all its sockets."""

    script = "talking.py"

    def __init__(self, lab: LabUnderTest, name: str, *options: str) -> None:
        lab.admit_as_real(True)
        self._began = time.time()
        super().__init__(lab, name, "-A", "5s", *options)
        lab.wait_for(lambda: "log" in self.files(), "it talks")
        self.is_saved_again()

    def is_saved_again(self) -> None:
        """A checkpoint that begins after this call has been taken."""
        self.lab.wait_for(lambda: self.lab.run(HOME, ["migrate", str(self.first_pid), "--checkpoint"]).returncode == 0, "it is saved")

    def events(self, node: str, kind: str, outcome: str) -> list[dict[str, object]]:
        """Those since it began."""
        return [e for e in self.lab.events(node, kind=kind, outcome=outcome) if float(e["t"]) > self._began]

    def is_right(self) -> None:
        """It has ended, and no round was lost or done twice."""
        files = self.files()
        assert files["result"] == b"unread"
        assert [int(n) for n in files["log"].split()] == list(range(1, files["log"].count(b"\n") + 1))
        self.lab.wait_for(lambda: not checkpoints(self.lab), "its checkpoints go")


@pytest.mark.thorough
def test_only_a_connection_to_the_outside_forbids_a_checkpoint(lab: LabUnderTest) -> None:
    """Its host dies while it has one: it resumes from before, and connects again."""
    job = Talking(lab, "talks", "-N", "n2")
    with servant(lab, 1000) as server:
        server.do("import socket; s = socket.create_server(('127.0.0.1', 0))")
        port = server.ask("s.getsockname()[1]")
        lab.run(HOME, f"echo {port} > {job.directory}.new; mv {job.directory}.new {job.directory}.peer", check=True)
        server.do("first = s.accept()")
        why = f"it has a TCP connection to 127.0.0.1 port {port}"
        refused = lab.run(HOME, ["migrate", str(job.first_pid), "--checkpoint"])
        assert refused.returncode and why in refused.stderr, refused
        assert why in lab.run(HOME, ["mosctl", "events"]).stdout
        lab.kill("n2")
        server.do("second = s.accept()")
        (event,) = job.events(HOME, "recover", "stored")
        assert "may have repeated its requests" in str(event["reason"])
        lab.start("n2")
        job.end()
    job.is_right()


@pytest.mark.thorough
def test_a_job_that_talks_only_to_itself_resumes_without_a_warning(lab: LabUnderTest) -> None:
    job = Talking(lab, "talks-alone", "-q", "-N", "n2")
    lab.kill("n2")
    lab.wait_for(lambda: job.events(HOME, "recover", "stored"), "it is started again")
    lab.start("n2")
    job.end()
    assert job.result is not None and job.result.stderr == ""
    job.is_right()


@pytest.mark.long
def test_it_resumes_after_a_restart_of_its_home_and_moves_on(lab: LabUnderTest) -> None:
    job = Talking(lab, "talks-at-home", "-h")
    restart_home(lab)
    lab.wait_for(job.host, "it runs again")
    (pid,) = {g["pid"] for g in lab.guests(HOME)}
    for to in ("n2", "n3", "n1"):
        lab.wait_for(lambda to=to: job.host() == to or lab.run(HOME, ["migrate", str(pid), to]).returncode == 0, f"it is on {to}")
    lab.wait_for(lambda: lab.run(HOME, ["migrate", str(pid), "--checkpoint"]).returncode == 0, "it is still saved")
    job.let_end()
    lab.wait_for(lambda: job.events(HOME, "end", "ended"), "it ends")
    job.is_right()


@pytest.mark.long
def test_a_guard_resumes_it_though_it_has_other_addresses_and_the_port_is_taken(lab: LabUnderTest) -> None:
    job = Talking(lab, "talks-guarded", "--guard", GUARD, "-N", "n2")
    port = int(job.files()["port"])
    squats = f"import socket, time; s = socket.create_server(('', {port})); open('/tmp/taken', 'w'); time.sleep(1000)"
    squatter = lab.spawn(GUARD, ["python3", "-S", "-c", squats])
    lab.wait_for(lab.path(GUARD, "/tmp/taken").exists, "another program has its port")
    seen = len(job.events(HOME, "guard", "saved"))
    lab.wait_for(lambda: len(job.events(HOME, "guard", "saved")) > seen + 1, "its guard has such a checkpoint")
    name = next(c["checkpoint"] for c in lab.ask(GUARD, "checkpoints")["checkpoints"]).partition("/")[0]
    lab.kill(HOME)
    (event,) = lab.wait_for(lambda: job.events(GUARD, "network", "failed"), "its guard goes on with it")
    assert f"TCP port {port}" in event["reason"]
    lab.wait_for(lambda: job.events(GUARD, "checkpoint", "saved"), "it runs, and is saved again")
    lab.path(GUARD, f"/var/lib/mig/guards/{name}/files/tree{job.directory}.end").touch()
    lab.wait_for(lambda: job.events(GUARD, "end", "ended"), "it ends")
    lab.signal(GUARD, squatter, 9)
    lab.start(HOME)
    lab.wait_for(lambda: job.events(HOME, "guard", "came home"), "its results are at home")
    job.is_right()
