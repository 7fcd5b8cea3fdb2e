"""A headless Chromium for tests, driven by ChromeDriver over the W3C WebDriver protocol."""

import contextlib
import json
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.harness.ports import reserve_port

PATIENCE_SECONDS = 30.0
# without the networking flags, Chromium makes background requests to its vendor's services
_FLAGS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage"),
)
_ELEMENT = "element-6066-11e4-a52e-4f735466cecf"  # the key of an element's id, fixed by the standard


@dataclass
class Browser:
    """One browser window; `url` is the address of its WebDriver session."""

    url: str

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if method == "GET" else json.dumps(body or {}).encode()
        request = urllib.request.Request(f"{self.url}{path}", data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_SECONDS) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path}: {json.load(error)['value']['message']}") from error

    def open(self, url: str) -> None:
        self.call("POST", "/url", {"url": url})

    def run(self, script: str, *arguments: object) -> Any:
        """Run the function body `script` in the page and return its result."""
        return self.call("POST", "/execute/sync", {"script": script, "args": list(arguments)})

    def hover(self, selector: str) -> None:
        """Move the mouse over an element."""
        found = self.call("POST", "/element", {"using": "css selector", "value": selector})
        self.run("arguments[0].scrollIntoView({block: 'center'})", found)
        move = {"type": "pointerMove", "duration": 0, "x": 0, "y": 0, "origin": {_ELEMENT: found[_ELEMENT]}}
        self.call("POST", "/actions", {"actions": [{"type": "pointer", "id": "mouse", "actions": [move]}]})

    def type(self, selector: str, text: str) -> None:
        """Type text into a field."""
        found = self.call("POST", "/element", {"using": "css selector", "value": selector})
        self.call("POST", f"/element/{found[_ELEMENT]}/value", {"text": text})

    def until(self, script: str, wanted: Callable[[Any], bool] = bool) -> Any:
        """Wait until `script` returns the wanted result, and return it."""
        end, seen = time.monotonic() + PATIENCE_SECONDS, None
        while time.monotonic() < end:
            seen = self.run(script)
            if wanted(seen):
                return seen
            time.sleep(0.05)
        raise AssertionError(f"not within {PATIENCE_SECONDS} s: {script}: {seen!r}")

    def complaints(self) -> list[str]:
        """Return the console messages since the last call: errors, blocked scripts and failed requests."""
        return [entry["message"] for entry in self.call("POST", "/se/log", {"type": "browser"})]


def missing() -> str:
    """Return why no browser is available; empty if there is one."""
    absent = [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]
    return f"not installed: {', '.join(absent)} (Debian packages chromium and chromium-driver)" if absent else ""


@contextmanager
def browsing(directory: Path, *, width: int = 1280) -> Iterator[Browser]:
    """A new browser with an empty profile below `directory`."""
    port = reserve_port()
    with (directory / "chromedriver.log").open("wb") as log:
        driver = subprocess.Popen(["chromedriver", f"--port={port}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        base = Browser(f"http://127.0.0.1:{port}")
        _wait(base)
        flags = [*_FLAGS, f"--user-data-dir={directory / 'profile'}", f"--window-size={width},1200"]
        options = {"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}}
        session = base.call("POST", "/session", {"capabilities": {"alwaysMatch": options}})["sessionId"]
        browser = Browser(f"{base.url}/session/{session}")
        try:
            yield browser
        finally:
            browser.call("DELETE", "")
    finally:
        driver.terminate()
        driver.wait(PATIENCE_SECONDS)


def _wait(driver: Browser) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < end:
        with contextlib.suppress(OSError):
            if driver.call("GET", "/status")["ready"]:
                return
        time.sleep(0.05)
    raise AssertionError("chromedriver does not answer")
