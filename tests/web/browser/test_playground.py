"""Playground in a real browser: its buttons are clicked with the mouse, on real processes."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playground.running_playground import RunningPlayground, playgrounds
from support import ci_or_full, eventually, is_running
from web.browser.chrome import Tab, browser
from web.browser.layout import check_layout

from engine.kv.client.store import Store
from engine.testing.chaos.process_group import RUNNING, process_state

pytestmark = pytest.mark.processes

PREPARE_CLICKS = """
window.isWanted = button => button && !button.hidden && button.ariaDisabled !== "true"
  && (button.ariaLabel ?? button.textContent) === window.wanted;
// The page may change between aiming and clicking; a click that misses must do nothing.
addEventListener("click", event => {
  window.hit = isWanted(event.target.closest("button"));
  if (!window.hit) event.stopPropagation();
}, true);
new MutationObserver(([change]) => { window.replied ||= change.target.textContent; })
  .observe(document.getElementById("reply"), { childList: true });
window.aim = name => {
  Object.assign(window, { wanted: name, hit: false, replied: "" });
  document.getElementById("reply").textContent = "";
  const button = [...document.querySelectorAll("button")].find(isWanted);
  button?.scrollIntoView({ block: "center" });
  const box = button?.getBoundingClientRect();
  return box && [box.x + box.width / 2, box.y + box.height / 2];
};
"""
RECORD_RED = """
window.wasRed = false;
new MutationObserver(() => { window.wasRed ||= document.body.className === "bad"; })
  .observe(document.body, { attributes: true });
"""


class Page:
    """Browser tab that shows a playground."""

    def __init__(self, playground: RunningPlayground, tab: Tab) -> None:
        self.playground, self.tab = playground, tab

    def click(self, name: str, reply: str) -> str:
        """Click a button until the page shows this reply, and return the whole reply. A click can
        be refused, because elections and rounds begin at any time."""

        def click_once() -> str:
            center = self.tab.run(f"aim({json.dumps(name)})")
            if center is None:
                return ""
            for kind in ("mousePressed", "mouseReleased"):
                where = {"x": center[0], "y": center[1], "button": "left", "clickCount": 1}
                self.tab.call("Input.dispatchMouseEvent", type=kind, **where)
            text = eventually(lambda: self.tab.run("replied")) if self.tab.run("hit") else ""
            return text if reply in text else ""

        return eventually(click_once, description=f"{reply!r} after a click on {name!r}")

    def wait_for_text(self, selector: str, text: str) -> None:
        eventually(lambda: text in self.tab.text(selector), f"{text!r} in {selector}")

    def wait_for_level(self, level: str) -> None:
        eventually(lambda: self.tab.run("document.body.className") == level, level)

    def wait_for_store(self, condition: Callable[[Any], object], description: str) -> Any:
        return self.playground.wait_for(lambda one: condition(one["store"]), description)["store"]

    def wait_for_checked_writes(self) -> Any:
        """Wait until further writes are acknowledged and all earlier ones are read back."""
        before = self.playground.status()["store"]["acknowledged"]
        return self.wait_for_store(lambda store: store["compared"] > before + 1, "checked writes")

    def check_layouts(self) -> None:
        others = ci_or_full((), ((360, False), (1280, True)))
        for width, dark in (*others, (360, True), (1280, False)):
            self.tab.size(width, 900, dark=dark)
            self.tab.run("scrollTo(0, 0)")
            check_layout(self.tab, width, dark=dark)


def pid_in(reply: str) -> int:
    return int(reply.rstrip(".").split()[-1])


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    folder = tmp_path_factory.mktemp("playground")
    with browser(folder / "profile") as chrome, playgrounds(folder) as start:
        playground = RunningPlayground(start("playground", "--json", "--round-seconds", 5))
        page = Page(playground, chrome.tab())
        page.tab.size(1280, 900)
        page.tab.open(playground.address)
        page.tab.run(PREPARE_CLICKS)
        yield page
        assert playground.check_end(playground.program.process.terminate) == 0
        page.wait_for_text("#sentences", "The playground has ended")
        assert not page.tab.run("document.querySelector('button:not([aria-disabled=true])')")


@pytest.fixture
def page(opened: Page) -> Page:
    opened.wait_for_level("good")
    opened.tab.run(RECORD_RED)
    return opened


def test_page_is_readable_and_needs_its_token(page: Page) -> None:
    page.wait_for_checked_writes()
    page.wait_for_text("#sentences", "Nothing is lost.")
    page.check_layouts()
    buttons = {("button", "Kill the leader"), ("button", "Pause worker 3")}
    eventually(lambda: buttons <= set(page.tab.tree()), "the buttons of running processes")
    assert [one for one in page.tab.errors if "409" not in one] == []  # 409: a refused click
    requests = [one for one in page.tab.requests if not one.startswith("data:")]
    assert all(one.startswith(page.playground.origin + "/") for one in requests)
    other = page.tab.chrome.tab()
    for path in ("/", "/status.json", "/?token=wrong"):
        other.open(page.playground.origin + path)
        assert other.text("body").startswith("The token is missing or wrong")
    other.call("Page.close")
    page.tab.call("Page.bringToFront")


def test_faults_of_workers_change_no_count(page: Page) -> None:
    pid = pid_in(page.click("Pause worker 2", "Paused worker 2"))
    eventually(lambda: process_state(pid) != RUNNING)
    page.playground.request("POST", "/worker/2/continue")

    def disturbed_round() -> bool:
        """Return whether a round has lost both workers; it may end between the clicks."""
        number = page.playground.status()["job"]["round"]
        pids = [
            pid_in(page.click("Kill worker 1", "Killed worker 1: SIGKILL")),
            pid_in(page.click("Restart worker 3", "Restarted worker 3: SIGTERM")),
        ]
        eventually(lambda: not any(map(is_running, pids)))
        status = page.playground.wait_for(lambda one: one["job"]["round"] > number, "a new round")
        return bool(status["job"]["history"][0]["deaths"] == 2)

    eventually(disturbed_round)
    page.wait_for_text("#history", "2 workers replaced")
    history = page.playground.status()["job"]["history"]
    assert {entry["result"] for entry in history} == {"identical"}
    assert not page.tab.run("window.wasRed")


def test_faults_of_the_leader_lose_no_write(page: Page) -> None:
    for action, reply, undo, undone in (
        ("Kill", "Killed", "Restart", "Restarted"),
        ("Pause", "Paused", "Continue", "Continued"),
    ):
        text = page.click(f"{action} the leader", f"{reply} the leader, replica")
        number = int(text.split(":")[0].split()[-1])
        state = "down" if action == "Kill" else "paused"
        page.wait_for_text("#sentences", f"Replica {number} is {state}. The other two are")
        assert is_running(pid_in(text)) == (action == "Pause")
        assert page.wait_for_checked_writes()["leader"] != number
        page.click(f"{undo} replica {number}", undone)
        page.wait_for_level("good")
    pid = pid_in(page.click("Restart the leader", "Restarted the leader"))
    page.wait_for_store(
        lambda store: all(one["role"] and one["pid"] != pid for one in store["replicas"]),
        "a new process",
    )
    assert page.wait_for_checked_writes()["lost"] == 0
    assert not page.tab.run("window.wasRed")


def test_lost_majority_is_no_loss(page: Page) -> None:
    page.wait_for_checked_writes()
    store = page.wait_for_store(lambda store: store["leader"], "a leader")
    followers = sorted({1, 2, 3} - {store["leader"]})
    for number in followers:
        page.click(f"Pause replica {number}", "Paused")
    page.wait_for_text("#sentences", "Without a majority the store refuses reads and writes")
    page.wait_for_text("#rate-text", "Last check")
    page.click("Plant a lost write", "Cannot delete a write while the store has no leader.")
    page.check_layouts()
    for number in (1, 2, 3):
        page.click(f"Kill replica {number}", "Killed")
    for number in (1, 2, 3):
        page.click(f"Restart replica {number}", "Restarted")
    assert page.wait_for_checked_writes()["lost"] == 0
    assert not page.tab.run("window.wasRed")


def test_planted_lost_write_turns_the_page_red(page: Page) -> None:
    page.wait_for_checked_writes()
    key = page.click("Plant a lost write", "Planted a loss: deleted writes/").split()[4]
    with Store(page.playground.cluster, timeout=None) as store:
        page.wait_for_text("#sentences", f"{key} was acknowledged with")
        assert page.tab.run("window.wasRed")
        assert store.get(key) is None
        page.check_layouts()
        page.click("Repair", "Repaired")
        assert store.get(key) is not None
    assert page.wait_for_checked_writes()["lost"] == 0


def test_planted_wrong_count_turns_the_page_red(page: Page) -> None:
    page.playground.wait_for(lambda status: status["job"]["compared"], "an output")
    word = page.click("Plant a wrong count", "subtracted 1").split("'")[1]
    true_counts = (page.playground.folder / "text/_counts.tsv").read_text()
    count = int(dict(map(str.split, true_counts.splitlines()))[word])
    page.wait_for_text("#sentences", f"the count of {word!r} is {count - 1} instead of {count}.")
    assert page.tab.run("window.wasRed")
    page.click("Repair", "Repaired")
    page.wait_for_level("good")


def test_losses_from_outside_are_found(page: Page) -> None:
    """The checks read the real store and the real files, so they need no button."""
    page.wait_for_checked_writes()
    with Store(page.playground.cluster, timeout=None) as store:
        store.put(next(store.prefix("writes/")).key, "<b>other")
    page.wait_for_text("#sentences", "but a read returns '<b>other'.")

    def remove_output() -> bool:
        for last in page.playground.status()["job"]["history"][:1]:
            (page.playground.folder / f"round-{last['round']}/mr-out-2").unlink(missing_ok=True)
        return "mr-out-2 is missing" in page.tab.text("#sentences")

    eventually(remove_output)
    page.click("Repair", "Repaired")
    page.wait_for_level("good")
