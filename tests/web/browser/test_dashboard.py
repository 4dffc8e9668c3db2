"""Dashboard in a real browser, while replicas are stopped, added and killed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from fixed_leader import FIXED_TIMING
from harness import Program, programs
from kv.running_cluster import Cluster, cluster, make_slow_put
from support import eventually
from web.browser.chrome import Tab, browser
from web.browser.layout import check_latency_charts, check_layout

from engine.kv.admin import members
from engine.kv.client.store import Store

pytestmark = pytest.mark.processes

ROWS = """
[...document.querySelectorAll("#rows tr")].map(row =>
  [...row.children].map(cell => cell.innerText.trim()))
"""


HOSTILE_KEYS = (
    b'<img src=x onerror="window.planted=1">\0\x1b[31m\xff' + "\u202e&amp;".encode() + b"z" * 99,
    b"z" * 200,
)
"""Keys of requests that were slow before the page was opened."""


class Stage:
    """Cluster, the process that serves its dashboard, and a browser tab that shows it."""

    def __init__(self, store: Cluster, page: Program, tab: Tab, address: str) -> None:
        self.store, self.page, self.tab, self.address = store, page, tab, address

    def sentences(self) -> str:
        return self.tab.text("#sentences")

    def wait_for_sentences(self, *words: str) -> str:
        """Wait until the health sentences contain all of these texts, and return them."""
        return eventually(
            lambda: (
                sentences if all(one in (sentences := self.sentences()) for one in words) else ""
            ),
            description=f"{words} instead of {self.sentences()!r}",
        )

    def rows(self) -> dict[str, list[str]]:
        """Return the cells of the replica table, by replica."""
        return {row[0].split("\n")[0]: row for row in self.tab.run(ROWS)}

    def roles(self) -> dict[str, str]:
        return {number: row[1].split("\n")[0] for number, row in self.rows().items()}


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("p")
    with (
        browser(folder / "browser") as chrome,
        cluster(folder, "--no-restart", *FIXED_TIMING) as store,
    ):
        for key in HOSTILE_KEYS:
            make_slow_put(store, key)
        with programs(folder) as start:
            page = start("kv", "dashboard", "--cluster", store.dir, "--show-keys", "--json")
            tab = chrome.tab()
            tab.size(1280, 900)
            address = page.announcement()["address"]
            tab.open(address)
            yield Stage(store, page, tab, address)


@pytest.fixture
def frozen(stage: Stage) -> Iterator[None]:
    """Keep the page as it is with slow requests, which vanish while their replica is silent."""
    freeze = "!byId('slow-there').hidden && Boolean(([window.live, update] = [update, () => {}]))"
    eventually(lambda: stage.tab.run(freeze), description="the slow requests")
    yield
    stage.tab.run("void (update = window.live)")


def test_dashboard_shows_replicas_and_leader(stage: Stage) -> None:
    def agreed() -> dict[str, str]:
        leader = stage.store.leader()
        sentences, roles = (
            stage.wait_for_sentences("All 3 voters reachable", "leads term"),
            stage.roles(),
        )
        right = f"replica {leader} leads" in sentences and roles.get(str(leader)) == "leader"
        return roles if right and len(roles) == 3 else {}

    roles = eventually(agreed, description="the page and the cluster to agree")
    assert sorted(roles.values()) == ["follower", "follower", "leader"]
    eventually(lambda: stage.tab.run("document.body.className") == "good")
    pids = stage.store.pids()
    for number, row in eventually(lambda: rows_up_to_date(stage)).items():
        assert row[0] == f"{number}\npid {pids[int(number)]}"
        assert re.search(r"^[\d.]+\sMB\nlog ", row[4]), row
        assert re.search(r"^\d+\sMB", row[5]), row
        assert re.fullmatch(r"–|\d+ %\nof a core", row[6]), row
        assert re.search(r"^\d+\nof [\d,]+$", row[7]), row


def test_chart_counts_requests(stage: Stage) -> None:
    def counts() -> dict[str, int]:
        label = stage.tab.run("document.getElementById('chart').getAttribute('aria-label')")
        writes, reads = label.replace(",", "").split("Reads:")
        return {
            "writes": int(re.findall(r"at most (\d+)", writes)[0]),
            "reads": int(re.findall(r"at most (\d+)", reads)[0]),
        }

    with Store(stage.store.dir) as store:
        for n in range(60):
            store.put(f"k{n}", "v")
            if n % 2:
                store.get("k1")
        revision = store.info().revision
    maxima = eventually(
        lambda: m if min((m := counts()).values()) > 0 else None, description="the chart"
    )
    assert maxima["reads"] <= 62
    eventually(
        lambda: f"Revision\n{revision}" in stage.tab.text("#facts"), description="the revision"
    )
    eventually(lambda: "Keys\n62" in stage.tab.text("#facts"))
    assert stage.tab.run("document.querySelector('#chart .line.w').getAttribute('d')")
    assert all(
        "up to date" in row[3] for row in eventually(lambda: rows_up_to_date(stage)).values()
    )


def rows_up_to_date(stage: Stage) -> dict[str, list[str]]:
    rows = stage.rows()
    return rows if all("up to date" in row[3] for row in rows.values()) else {}


SLOW = """
[...document.querySelectorAll("#slow-rows tr")].map(row =>
  [...row.children].map(cell => [...cell.children].map(one => one.textContent)))
"""


def test_slow_request_keys_are_shown_as_text(stage: Stage) -> None:
    """Any key is shown as text and never interpreted. Rows do not change once they are shown."""
    text = r'<img src=x onerror="window.planted=1">\x00\x1b[31m\xff\u202e&amp;' + "z" * 11 + "…"

    def rows_by_key() -> dict[str, list[list[str]]]:
        rows = {row[4][1]: row for row in stage.tab.run(SLOW)}
        return rows if {text, "z" * 64 + "…"} <= rows.keys() else {}

    row = eventually(rows_by_key, description="both keys")[text]
    (ended_at, replica), (took, ended), (waited, _), (client, session), (verb, _) = row
    assert re.fullmatch(r"\d\d:\d\d:\d\d", ended_at)
    assert re.fullmatch(r"replica \d", replica)
    assert int(took.split("\u00a0")[0].replace(",", "")) > 100
    assert (verb, waited) == ("put", "a majority")
    assert ended == "done"
    assert re.fullmatch(r"client \d+", client)
    assert re.fullmatch("session [0-9a-f]{8}", session)
    assert stage.tab.run("document.querySelectorAll('main img').length") == 0
    assert stage.tab.run("window.planted === undefined")
    eventually(lambda: stage.tab.run("document.getElementById('slow-none').hidden"))
    time_script = "document.getElementById('time').textContent"
    before = stage.tab.run(time_script)
    eventually(lambda: stage.tab.run(time_script) != before, description="another look")
    assert eventually(rows_by_key)[text] == row


def test_latency_charts(stage: Stage) -> None:
    """They show real requests, and their axis grows with a slow second."""
    check_latency_charts(stage.tab, stage.store.dir)
    texts = stage.tab.run(
        "drawLatency(byId('writes-latency'),"
        " { before: [1, 0], p50: [5e-4, null], p99: [.3, null], recent: { p50: 5e-4, p99: .3 } });"
        "[...document.querySelectorAll('#writes-latency :is(b, text)')].map(one => one.textContent)"
    )
    shown = ", ".join(texts).replace("\u00a0", " ")
    assert shown == "500 µs, 300 ms, 100 µs, 1 ms, 10 ms, 100 ms, 1 s, 5 min ago, now"


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
@pytest.mark.parametrize("width", [320, 700, 1280])
def test_page_fits_and_has_enough_contrast(stage: Stage, width: int, dark: bool) -> None:
    stage.tab.size(width, 900, dark=dark)
    try:
        stage.wait_for_sentences("All 3 voters")
        eventually(lambda: stage.tab.run("document.querySelector('#chart text') !== null"))
        check_layout(stage.tab, width, dark=dark)
    finally:
        stage.tab.size(1280, 900)


@pytest.mark.parametrize("width", [320, 1280])
def test_accessibility_tree_is_complete(stage: Stage, frozen: None, width: int) -> None:
    stage.tab.size(width, 900)
    try:
        tree = stage.tab.tree()
    finally:
        stage.tab.size(1280, 900)
    roles = [role for role, _ in tree]
    assert ("table", "Replicas") in tree
    assert ("table", "Slow requests") in tree
    rows = stage.tab.run("document.querySelectorAll('#slow-rows tr').length")
    assert roles.count("row") == 4 + 1 + rows
    assert [name for role, name in tree if role == "columnheader"] == [
        "Replica", "Role", "Log", "Applied", "Disk", "Memory", "CPU", "Slow turns",
        "Ended at", "Took", "Waited for", "Client", "Request",
    ]  # fmt: skip
    assert roles.count("rowheader") == 3
    assert "status" in roles
    assert "main" in roles
    pictures = [name.partition(":")[0] for role, name in tree if role == "image"]
    assert pictures == ["Writes", "Writes", "Reads", "Fsync"]
    headings = [name for role, name in tree if role == "heading"]
    assert headings == ["store · engine kv", "Replicas", "Requests per second", "Latency",
                        "Slow requests", "Writes", "Reads", "Fsync"]  # fmt: skip


def test_page_is_usable_by_keyboard(stage: Stage, frozen: None) -> None:
    """The Tab key reaches all interactive elements, and the focus is visible."""
    focused = []
    stage.tab.run("document.activeElement.blur()")
    for _ in range(4):
        stage.tab.press("Tab")
        focused.append(stage.tab.run("document.activeElement.innerText.split('\\n')[0]"))
        assert stage.tab.run("getComputedStyle(document.activeElement).outlineStyle") == "solid"
    assert focused[2:] == ["as JSON", "for Prometheus"]
    assert [word.split("\t")[0] for word in focused[:2]] == ["Replica", "Ended at"]


def test_stopped_replica_is_shown_until_it_returns(stage: Stage) -> None:
    """A stopped replica accepts connections but does not reply; the page does not wait for it."""
    number = min(stage.store.pids().keys() - {stage.store.leader()})
    with stage.store.stopped(number):
        stage.wait_for_sentences(
            f"2 of 3 voters reachable; replica {number} does not answer", "If one more stops"
        )
        assert stage.roles()[str(number)] == "runs, no answer"
        assert stage.tab.text("#slow-none") == "Unknown for the replicas that do not answer."
        eventually(lambda: stage.tab.run("document.body.className") == "care")
    stage.wait_for_sentences("All 3 voters reachable")
    assert eventually(lambda: stage.roles()[str(number)] == "follower")


def test_added_and_removed_member_is_shown(stage: Stage) -> None:
    new = members.add(stage.store.dir)
    stage.wait_for_sentences("All 4 voters reachable")
    assert eventually(lambda: stage.roles().get(str(new.id)) in ("follower", "leader"))
    members.remove(stage.store.dir, new.id)
    stage.wait_for_sentences("All 3 voters reachable")
    assert eventually(lambda: str(new.id) not in stage.roles())


def test_killed_leader_is_replaced(stage: Stage) -> None:
    dead = stage.store.leader()
    stage.store.kill(dead)
    sentences = stage.wait_for_sentences(
        "2 of 3 voters reachable", f"replica {dead} does not answer", "leads term"
    )
    new = int(re.findall(r"replica (\d+) leads", sentences)[0])
    assert new != dead
    eventually(
        lambda: stage.roles().items() >= {str(dead): "stays down", str(new): "leader"}.items()
    )
    log = f"{stage.store.dir}/{dead}.log"
    stage.wait_for_sentences(f"Replica {dead} stays down", log, "`engine kv up --dir ")
    stage.tab.size(320, 900)
    check_layout(stage.tab, 320, dark=False)
    stage.tab.size(1280, 900)


def test_snapshot_transfer_is_shown_in_place_of_the_log(stage: Stage) -> None:
    show = """fetch("/status.json").then(answer => answer.json()).then(status => {
      const at = status.replicas.findIndex(one => one.reachable);
      status.replicas[at].snapshot_transfer = { received_bytes: 11e6, total_bytes: 44e6 };
      showReplicas(status);
      const cell = byId("rows").children[at].children[2];
      return [cell.innerText, cell.querySelector("i").style.width];
    })"""
    text, width = stage.tab.run(show)
    assert (text.split(), width) == (["snapshot", "25", "%", "11", "MB", "of", "44", "MB"], "25%")


def test_page_has_no_errors_or_external_requests(stage: Stage) -> None:
    """The page sent only its own requests, and none was refused or failed."""
    assert stage.tab.errors == []
    assert set(stage.tab.requests) == {stage.address, f"{stage.address}status.json"}
    fetch = "fetch('/status.json').then(a => a.text())"
    eventually(lambda: json.loads(stage.tab.run(fetch))["age"] < 5, description="a recent poll")


def test_policy_blocks_injected_script(stage: Stage) -> None:
    """The policy blocks everything that the page does not need, also in injected elements."""
    assert stage.tab.run(
        "new Promise(done => { const one = document.createElement('script');"
        " one.textContent = 'window.planted = 1'; document.body.append(one);"
        " const two = new Image(); two.onerror = () => done(window.planted === undefined);"
        " two.src = '/metrics'; })"
    )
    failed = [state for method, state in stage.tab.events if method == "Network.loadingFailed"]
    assert failed[-1]["blockedReason"] == "csp"
    assert any("script-src" in one for one in stage.tab.errors)


def test_stopped_server_is_shown_as_stale(stage: Stage) -> None:
    """Figures remain visible with the time since which they are stale."""
    stage.page.process.terminate()
    assert stage.page.wait() == 0
    stage.wait_for_sentences("Stale since ", "the process that serves this page does not answer")
    assert "stale" in stage.tab.run("document.body.className")
