"""The web page in headless Chromium, against ``moslab up --web``: real Cockpit, PAM, sudo and moves.

All tests share one lab and one browser.  The page is served by n1.
"""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from omtools.moslab import ready
from omtools.moslab.web import USER
from omtools.web import install

from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.lab import large_pool, logins
from tests.support.lab.browser import Browser, Tab
from tests.support.lab.helpers import migrate
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MARKUP = "<img src=x>\u202e"
"""A process name that a careless page would turn into an element, followed by a character that reverses the text after it."""
SETTINGS = ("--cpus=1", "--set=auto=none", "--set=leave_on=login", "--set=allow_root_guests=false")


class WebLab(LabUnderTest):
    """A lab with the page, and the address and login that ``moslab up --web`` printed."""

    def moslab(self, *args: str, **kwargs: Any) -> Any:
        done = super().moslab(*args, **kwargs)
        if args[0] == "up":
            self.login = dict(re.findall(r"^(address|user|password): +(\S+)$", done.stdout, re.MULTILINE))
        return done

    def log_in(self, browser: Browser, password: str = "") -> Tab:
        tab = Tab(browser, self.login["address"])
        tab.fill("#login-user-input", self.login["user"])
        tab.fill("#login-password-input", password or self.login["password"])
        tab.click("#login-button")
        return tab

    def job(self, node: str, uid: int | None = None) -> int:
        pid = self.spawn(node, ["mosrun", "sleep", "1000"], uid)
        until(lambda: any(g["pid"] == pid and g["home"] == node for g in self.guests(node)), "the job is registered")
        until(lambda: self.path(node, f"/proc/{pid}/comm").read_text() == "sleep\n", "its program runs")
        return pid

    def row(self, pid: int) -> dict[str, Any]:
        return next(g for g in self.guests("n1") if (g["home"], g["pid"]) == ("n1", pid))


@pytest.fixture(scope="module")
def web_lab() -> Iterator[WebLab]:
    made = WebLab(make_name(), "--web", *SETTINGS)
    try:
        made.user = int(made.run("n1", ["id", "-u", USER], check=True).stdout)
        made.run("n1", ["mosctl", "pam", "install", "cockpit"], check=True)
        yield made
    finally:
        made.down()


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    made = Browser(tmp_path_factory.mktemp("chromium"))
    yield made
    made.close()


@pytest.fixture
def lab(web_lab: WebLab) -> Iterator[WebLab]:
    yield web_lab
    web_lab.make_whole()


@pytest.fixture(scope="module")
def session(web_lab: WebLab, browser: Browser) -> Tab:
    return web_lab.log_in(browser)


@pytest.fixture
def page(lab: WebLab, session: Tab) -> Iterator[Tab]:
    """The page, freshly loaded in the login that the tests share."""
    session.wait("#app .top")
    session.browser.errors.clear()
    session.evaluate("(frame.contentDocument.body.classList.add('old'), frame.contentWindow.location.reload())")
    session.wait("body:not(.old) > #app")
    session.wait(".top", "live")
    yield session
    assert not session.browser.errors


def card(node: str) -> str:
    return f".node[data-name={node}]"


def chip(pid: int, on: str, home: str = "n1") -> str:
    return f"{card(on)} [data-process='{home}/{pid}']"


def drag(page: Tab, css: str, node: str) -> None:
    """Drag a process to a node.  If the live page shifts under the pointer, the drag is cancelled and begun again."""

    def hovers() -> bool:
        start = page.point(css)
        page.mouse("mousePressed", start, held=True)
        page.mouse("mouseMoved", end := page.point(f"{card(node)} header"), held=True)
        page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")
        aimed = page.texts(f"{css}.lifted") and page.texts(f"{card(node)}.drop")
        if not aimed:
            page.press("Escape")
        page.mouse("mouseReleased", end if aimed else [0, 0])
        return bool(aimed)

    until(hovers, f"{css} is dropped on {node}")


def order(page: Tab, button: str, outcome: str, text: str) -> str:
    """Press a button of the panel, and wait for the message that the order is ``done`` or ``failed``."""
    page.click("#panel .button", button)
    return page.wait(f".order.{outcome}", text)


def test_a_wrong_password_is_refused(lab: WebLab, browser: Browser) -> None:
    assert lab.login["address"].startswith("http://127.0.0.1:")
    tab = lab.log_in(browser, "wrong")
    tab.wait("#login-error-message", "Wrong user name or password")
    assert not tab.texts(".node")
    tab.close()


def test_looking_at_the_page_does_not_take_the_node_out_of_the_pool(lab: WebLab, page: Tab) -> None:
    sessions = until(lambda: logins.pool(lab, "n1")["sessions"], "omdiscd knows of the login")
    assert {(s["user"], s["service"], s["counts"]) for s in sessions} == {(USER, "cockpit", False)}
    assert logins.pool(lab, "n1")["state"] == "in-pool"


def test_a_user_drags_their_own_process_but_not_that_of_another(lab: WebLab, page: Tab) -> None:
    own, others = lab.job("n1"), lab.job("n1", 1000)
    page.wait(chip(own, "n1"), "sleep")  # the page may still have it as mosrun, and a message keeps the name
    drag(page, chip(own, "n1"), "n2")
    assert f"sleep ({own}) moved from n1 to n2" in page.wait(".order.done, .order.failed")
    page.wait(f"{chip(own, 'n2')} .home", "n1")
    assert lab.row(own)["where"] == "n2"
    until(lambda: page.mouse("mouseMoved", page.point(chip(own, "n2"))) or page.texts("#links .tie"), "a line ties it to its home")
    page.click("[data-tab=events]")
    page.wait(".tabs tr", f"sleep ({own}), n1 → n2")

    drag(page, chip(others, "n1"), "n2")
    assert "administrative access" in page.wait(".order.failed", "belongs to user 1000")
    assert lab.row(others)["where"] == "n1"


def test_the_panel_explains_moves_locks_and_checkpoints(lab: WebLab, page: Tab) -> None:
    pid = lab.job("n1")
    page.focus(chip(pid, "n1"))
    page.press("Enter")
    page.wait("#panel:focus")
    page.press("Tab", "Tab", "End", "Tab", "Tab", "Enter")  # past the close button, choose n3, past Move, Dry run
    assert "Nothing prevents this move" in page.wait(".answer", "goes from n1 to n3")
    page.click("#panel .button", "Why here?")
    page.wait(".answer", "it stays")
    order(page, "Best node", "failed", "is best where it is")
    assert lab.row(pid)["nmigs"] == 0

    page.focus("#panel .button", "Move")
    page.press("Enter")
    page.wait(chip(pid, "n3"))
    order(page, "Lock", "done", "is locked")
    page.wait(f"{chip(pid, 'n3')} .icon-lock")
    assert lab.row(pid)["locked"]
    order(page, "Checkpoint", "done", "has a new checkpoint")
    order(page, "Send home", "done", "moved from n3 to n1")
    page.wait(chip(pid, "n1"))
    page.click("[data-tab=checkpoints]")
    page.wait(".tabs tr", f"sleep ({pid})")


@pytest.mark.parametrize("button", ["Dry run", "Move"])
def test_an_order_goes_to_a_node_that_was_chosen_since_the_last_frame(lab: WebLab, page: Tab, button: str) -> None:
    page.click(chip(lab.job("n1"), "n1"))
    page.wait("#panel select")
    choose = "(s => (s.selectedIndex = 1 - s.selectedIndex, s.onchange({ target: s }), s.selectedOptions[0].text))(all('#panel select')[0])"
    chosen = page.evaluate(f"[{choose}, find('#panel .button', args[0]).click()][0]", button)
    assert f"from n1 to {chosen}" in page.wait(".order.done" if button == "Move" else ".answer", "from n1 to")


def test_processes_of_other_nodes_are_shown_and_say_where_they_can_be_ordered(lab: WebLab, page: Tab) -> None:
    pid = lab.spawn("n2", ["mosrun", "-A", "3600", "--guard", "n3", "sleep", "1000"])
    until(lambda: any(g["pid"] == pid and g["comm"] == "sleep" and g["state"] == "running" for g in lab.guests("n2")), "the job runs")
    until(lambda: lab.run("n2", ["migrate", "--checkpoint", str(pid)]).returncode == 0, "it has settled and has a checkpoint")
    page.click(chip(pid, "n2", home="n2"))
    page.wait("#panel", f"open this page on n2, or run on n2: migrate {pid} NODE")
    page.wait("#panel .facts", "Guardn3")
    page.click("[data-tab=checkpoints]")
    page.wait(".tabs tr", "replica, guarded for n2")

    guest = lab.job("n2")
    lab.run("n2", ["migrate", str(guest), "n1"], check=True)
    page.click(chip(guest, "n1", home="n2"))
    page.wait("#panel", "Checkpoints are ordered at home")
    order(page, "Send home", "done", "moved from n1 to n2")  # its host knows it by another PID


def test_an_ordinary_process_is_picked_and_its_name_stays_text(lab: WebLab, page: Tab) -> None:
    lab.run("n1", ["cp", "/usr/bin/sleep", f"/tmp/{MARKUP}"], check=True)
    pid = lab.spawn("n1", [f"/tmp/{MARKUP}", "1000"])
    page.click(".toolbar .button", "Other process")
    page.click("#panel .chip", r"<img src=x>\u202e")
    order(page, "Move", "done", rf"<img src=x>\u202e ({pid}) moved from n1")
    page.wait(chip(pid, lab.row(pid)["where"]), r"<img src=x>\u202e")
    assert not page.texts("#app img")


def test_only_an_administrator_blocks_and_expels(lab: WebLab, page: Tab) -> None:
    pid = lab.spawn("n1", ["sleep", "1000"], 1000)
    migrate(lab, pid, "n2")
    page.click(f"{card('n2')} h3 button")
    assert "administrative access" in order(page, "Block", "failed", "only root")

    page.click("button", "Limited access")
    page.fill("[role=dialog] input[type=password]", lab.login["password"])
    page.click("[role=dialog] button", "Authenticate")
    page.wait("button", "Administrative access")
    order(page, "Block", "done", "n2 takes no new guests")
    page.wait(card("n2"), "Takes no guests: blocked by root of n1")
    went = re.search(rf"sleep \({pid}\) of n1 went to (n[13])", order(page, "Expel guests", "done", "left n2"))
    assert went and lab.row(pid)["where"] == went[1]
    order(page, "Unblock", "done", "n2 takes guests again")
    page.wait(f"{card('n2')}.open")
    page.click("button", "Administrative access")
    page.click("[role=dialog] button", "Limit access")
    page.wait("#panel", "Both need administrative access")


def test_a_dead_node_and_a_lost_daemon_are_shown(lab: WebLab, page: Tab) -> None:
    pid = lab.job("n3")
    page.wait(chip(pid, "n3", home="n3"))
    lab.kill("n3")
    page.wait(f"{card('n3')}.dead", "No answer for")
    assert not page.texts(f"[data-process='n3/{pid}']")

    lab.signal("n1", lab.daemon_pid("n1"), signal.SIGKILL)
    page.wait("[role=alert]", "omdiscd is not running")
    assert not page.texts(".node")
    lab.restart_daemon("n1")
    page.wait(f"{card('n2')}.open")


def test_a_large_pool_fits_a_phone_and_can_be_searched(lab: WebLab, browser: Browser) -> None:
    """No lab holds 200 nodes, so the page is given a generated feed."""
    lines = (json.dumps(update) + "\n" for update in large_pool.updates(200, 2000, 2, time.time()))
    lab.path("n1", "/tmp/feed").write_text("".join(lines))
    lab.path("n1", "/tmp/replay").write_text("#!/bin/sh\ncat /tmp/feed\nwhile sleep 1; do tail -n 1 /tmp/feed || exit; done\n")
    lab.run("n1", "chmod 644 /tmp/feed; chmod 755 /tmp/replay", check=True)
    setting = ready.tree(lab.lab, lab.lab.node("n1")) / f"usr/local/share/cockpit/{install.NAME}/interpreter.js"
    original = setting.read_text()
    setting.write_text('export const PYTHON = "/tmp/replay";')
    tab = lab.log_in(browser)
    try:
        tab.wait("[data-tab=processes]", "2,000")
        assert len(tab.texts("[data-node]")) == 200 and len(tab.texts(".tabs tbody tr")) == 50
        tab.resize(360, 740)
        until(lambda: tab.evaluate("(e => e.clientWidth <= 360 && e.scrollWidth <= e.clientWidth)(all('html')[0])"), "nothing sticks out")
        tab.fill(".toolbar input[type=search]", "11999")
        until(lambda: len(tab.texts(".tabs tbody tr")) == 1, "one process is found")
        tab.click(".tabs [data-process]")
        tab.wait("#panel h2", "(11999)")
    finally:
        tab.close()
        setting.write_text(original)


def test_a_service_shows_its_front_and_shares(lab: WebLab, page: Tab) -> None:
    address = "fd00:7230:1234:5678:9abc:def0:1234:100"
    lab.run("n1", "ip address add fd00:7230:1234:5678::1/64 dev eth0 nodad", check=True)
    lab.spawn("n1", ["python3", "-m", "http.server", "--bind", "::", "8000"])
    lab.run("n1", ["mosctl", "service", "add", "web", address, "8000,8001/udp"], check=True)
    try:
        page.wait(".tile", "front n1")
        tile = page.wait(".tile", "8000/tcp: n1 100")
        assert address in tile and "8001/udp: nobody listens" in tile
        page.resize(360, 740)
        until(lambda: page.evaluate("all('.tile').every(e => e.clientWidth < 360 && e.scrollWidth <= e.clientWidth)"), "nothing sticks out")
    finally:
        page.resize(1400, 1000)
        lab.run("n1", "mosctl service remove web && ip address del fd00:7230:1234:5678::1/64 dev eth0", check=True)


def test_the_page_returns_after_its_node_has_rebooted(lab: WebLab, browser: Browser) -> None:
    """This test is the last one, because it ends the shared login."""
    lab.kill("n1")
    lab.start("n1")
    tab = lab.log_in(browser)
    tab.wait(f"{card('n1')}.open")
    tab.close()
