"""Headless Chromium, driven by the DevTools protocol over a pipe, with real mouse and key events.  It reaches only 127.0.0.1."""

from __future__ import annotations

import base64
import itertools
import json
import os
import select
import shutil
import subprocess
from pathlib import Path
from typing import Any

from mig.kernel.fullio import write_all
from tests.support.waiting import PATIENCE, until

_OPTIONS = (
    "--remote-debugging-pipe", "--no-sandbox", "--no-zygote", "--disable-gpu", "--no-proxy-server", "--disable-background-networking",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--disable-dev-shm-usage", "--lang=en-US", "--force-prefers-reduced-motion",
)  # fmt: skip
_KEYS = {"Enter": 13, "Escape": 27, "Tab": 9, "End": 35}
# Cockpit shows a page in a frame; `all` searches the frame and the document around it.
_PRELUDE = """
const frame = document.querySelector("iframe[name$='/openmosix']");
const all = css => [frame?.contentDocument, document].flatMap(d => [...d?.querySelectorAll(css) ?? []]);
const find = (css, text) => all(css).find(e => e.textContent.includes(text) && e.getClientRects().length);
const centre = e => {
    const box = e.getBoundingClientRect(), x = box.x + box.width / 2, y = box.y + box.height / 2;
    const outer = e.ownerDocument === document ? { x: 0, y: 0 } : frame.getBoundingClientRect();
    return !e.disabled && e.contains(e.ownerDocument.elementFromPoint(x, y)) && [outer.x + x, outer.y + y];
};
"""


class ProtocolError(Exception):
    """Chromium refused a command, as it does while a page is being replaced."""


class Browser:
    """One Chromium process.  ``errors`` collects the uncaught exceptions and blocked resources of the pool's page."""

    def __init__(self, profile: Path) -> None:
        program = shutil.which("chromium-headless-shell")
        assert program, "chromium-headless-shell is missing: `make test PART=thorough` installs it"
        (theirs_in, self._out), (self._in, theirs_out) = os.pipe(), os.pipe()
        argv = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh", program, *_OPTIONS, f"--user-data-dir={profile}"]
        environment = os.environ | {"HOME": str(profile)}
        with open(profile / "log", "wb") as log:
            self._process = subprocess.Popen(argv, stdin=theirs_in, stdout=theirs_out, stderr=log, env=environment, start_new_session=True)
        os.close(theirs_in)
        os.close(theirs_out)
        self._ids, self._buffer = itertools.count(1), b""
        self.errors: list[str] = []

    def call(self, method: str, session: str = "", **params: Any) -> Any:
        number = next(self._ids)
        command = {"id": number, "method": method, "params": params} | ({"sessionId": session} if session else {})
        write_all(self._out, json.dumps(command).encode() + b"\0")
        while (message := self._receive()).get("id") != number:
            text = json.dumps(message)
            level = message.get("params", {}).get("entry", {}).get("level")
            if (message.get("method") == "Runtime.exceptionThrown" or level == "error") and "/openmosix/" in text:
                self.errors.append(text)
        if "error" in message:
            raise ProtocolError(f"{method}: {message['error']}")
        return message["result"]

    def _receive(self) -> Any:
        while b"\0" not in self._buffer:
            assert select.select([self._in], [], [], PATIENCE)[0], "Chromium does not answer"
            data = os.read(self._in, 1 << 20)
            assert data, "Chromium has exited"
            self._buffer += data
        message, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(message)

    def close(self) -> None:
        os.close(self._out)  # Chromium exits when its pipe ends
        try:
            self._process.wait(PATIENCE)
            until(self._children_gone, "Chromium's children exit")
        finally:
            os.close(self._in)

    def _children_gone(self) -> bool:
        states = subprocess.run(["ps", "-o", "stat=", "--sid", str(self._process.pid)], capture_output=True, text=True).stdout.split()
        return all(state.startswith("Z") for state in states)


class Tab:
    """A tab with cookies of its own.  An element is named by a CSS selector and, optionally, a part of its text."""

    def __init__(self, browser: Browser, url: str, width: int = 1400, height: int = 1000) -> None:
        self.browser = browser
        self._context = browser.call("Target.createBrowserContext")["browserContextId"]
        target = browser.call("Target.createTarget", url="about:blank", browserContextId=self._context)["targetId"]
        self._session = browser.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.call("Runtime.enable")
        self.call("Log.enable")
        self.resize(width, height)
        self.call("Page.navigate", url=url)

    def call(self, method: str, **params: Any) -> Any:
        return self.browser.call(method, self._session, **params)

    def close(self) -> None:
        self.browser.call("Target.disposeBrowserContext", browserContextId=self._context)

    def resize(self, width: int, height: int, scale: float = 1) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=False)

    def evaluate(self, expression: str, *values: Any) -> Any:
        """Return the value of a JavaScript expression, in which ``args`` holds ``values``; None while the page is being replaced."""
        code = f"(args => {{ {_PRELUDE} return {expression}; }})({json.dumps(values)})"
        try:
            answer = self.call("Runtime.evaluate", expression=code, returnByValue=True, awaitPromise=True)
        except ProtocolError:
            return None
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def texts(self, css: str) -> list[str]:
        return list(self.evaluate("all(args[0]).map(e => e.textContent)", css) or ())

    def wait(self, css: str, text: str = "") -> str:
        """Wait until the element is shown, and return its text."""
        try:
            return str(until(lambda: self.evaluate("find(...args) && [find(...args).textContent]", css, text), f"{css} {text!r}")[0])
        except AssertionError as e:
            e.add_note(f"the page says: {self.evaluate('all(`body`)[0]?.innerText')}\n{self.browser.errors}")
            raise

    def point(self, css: str, text: str = "") -> list[float]:
        """Scroll to the element, wait until it is enabled and not covered, and return its centre."""
        self.wait(css, text)
        script = "(e => e && (e.scrollIntoView({ block: 'nearest' }), centre(e)))(find(...args))"
        return list(until(lambda: self.evaluate(script, css, text), f"{css} {text!r} can be clicked"))

    def mouse(self, kind: str, at: list[float], held: bool = False) -> None:
        button = "left" if held or kind != "mouseMoved" else "none"
        self.call("Input.dispatchMouseEvent", type=kind, x=at[0], y=at[1], button=button, buttons=int(held), clickCount=1)

    def click(self, css: str, text: str = "") -> None:
        """Click with the mouse.  A live page may shift between aiming and clicking: such a click is discarded and repeated."""

        def hits() -> bool:
            at = self.point(css, text)
            aim = """(e => e && !void e.ownerDocument.defaultView.addEventListener("click", event => {
                if (!(window.hit = e.contains(event.target))) { event.stopPropagation(); event.preventDefault(); }
            }, { capture: true, once: true, signal: (window.aiming?.abort(), window.aiming = new AbortController()).signal })
            )((window.hit = false, find(...args)))"""
            if not self.evaluate(aim, css, text):
                return False
            self.mouse("mousePressed", at, held=True)
            self.mouse("mouseReleased", at)
            return self.evaluate("window.hit") is not False  # undefined: the click has loaded another page

        until(hits, f"a click on {css} {text!r}")

    def focus(self, css: str, text: str = "") -> None:
        script = "(e => e && (e.focus(), e.ownerDocument.activeElement === e))(find(...args))"
        until(lambda: self.evaluate(script, css, text), f"{css} {text!r} takes the focus")

    def fill(self, css: str, text: str) -> None:
        self.focus(css)
        self.evaluate("find(args[0], '').select()", css)
        self.call("Input.insertText", text=text)

    def press(self, *keys: str) -> None:
        for key in keys:
            text, code = "\r" if key == "Enter" else "", _KEYS[key]
            self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, windowsVirtualKeyCode=code)
            self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def screenshot(self, file: Path) -> None:
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
