"""Draws the screenshots of the manual from real runs: `make screenshots`.

A scene runs commands in an empty working directory, and leaves their page open in the tab. The
figures in the pictures are measured, so draw them on an idle machine.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from contextlib import chdir, closing
from pathlib import Path
from tempfile import TemporaryDirectory

from code_rules import ROOT
from documented_examples import blocks_of
from harness import Program, Start, programs
from playground.running_playground import RunningPlayground
from raw_redis_client import require_program
from support import eventually
from web.browser.chrome import Tab, browser

WIDTH = 1160
VISIBLE_TEXT = """
((last, folder) => {
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), found = [];
  const range = new Range();
  range.selectNode(document.body);
  range.setEndAfter(document.querySelector(last));
  for (let text; (text = texts.nextNode()) && range.intersectsNode(text); )
    found.push(text.data = text.data.replaceAll(folder, ""));
  return found.join(" ");
})
"""
"""Function that makes paths in the scene's folder relative, and returns the text of the picture."""
JOB = """
from engine.mapreduce import Job

class WordPairs(Job):
    def map(self, document, line):
        words = line.lower().split()
        for pair in zip(words, words[1:]):
            yield " ".join(pair), 1

    def reduce(self, pair, ones):
        yield pair, sum(ones)
"""


class Stage:
    """Browser tab and the programs of one scene. With `quick`, loads are short."""

    def __init__(self, tab: Tab, start: Start, quick: bool) -> None:
        self.tab, self._start, self.quick = tab, start, quick
        self._programs: list[Program] = []

    def start(self, *command: object) -> Program:
        self._programs.append(self._start(*command))
        return self._programs[-1]

    def close(self) -> None:
        """Stop the programs with SIGTERM, so that they remove their temporary files."""
        for program in reversed(self._programs):
            program.process.terminate()
            program.wait()

    def show(self, *command: object, page: str = "page.html", code: int = 0) -> None:
        """Run a command to its end, and open the page that it has written."""
        program = self.start(*command)
        assert program.wait() == code, program.stdout() + program.stderr()
        self.tab.open(Path(page).resolve().as_uri())

    def wait_for(self, script: str) -> None:
        eventually(lambda: self.tab.run(script), script)


def dashboard(stage: Stage) -> None:
    """Load a store at changing rates, until the charts are full."""
    stage.start("kv", "up", "--dir", "store", "--json").announcement()
    server = stage.start("kv", "dashboard", "--cluster", "store", "--json")
    load = "--mix B --records 1000 --clients 16 --rate 1000,3000,2000 --seconds 20 --rounds 20"
    stage.start("bench", "kv", "--cluster", "store", *load.split())
    stage.tab.open(server.announcement()["address"])
    for part in () if stage.quick else (0.5, 0.99):  # a single wait would count as a hang
        stage.wait_for(f"rates?.before[0] >= {part} * rates?.kept_seconds")
    stage.wait_for("rates?.reads.at(-1) > 0 && document.body.className === 'good'")


def job(stage: Stage) -> None:
    """Run a job on copies of the manual, and open its report."""
    Path("pairs.py").write_text(JOB)
    Path("texts").mkdir()
    text = "".join(page.read_text() for page in sorted(ROOT.glob("docs/**/*.md")))
    for number in range(2 if stage.quick else 24):
        Path(f"texts/{number}.txt").write_text(text * 4)
    stage.show("mr", "run", "pairs.py", "texts", "--out=out", "--workers=3", "--report=page.html")


def count(stage: Stage) -> None:
    """Compare the words of two chapters of the manual."""
    for chapter in ("store", "jobs"):
        shutil.copytree(ROOT / "docs" / chapter, chapter)
    stage.show("count", "store", "--against", "jobs", "--html", "page.html")


def playground(stage: Stage) -> None:
    """Kill the leader, and wait until the others have taken further writes."""
    running = RunningPlayground(stage.start("playground", "--json"))
    stage.tab.open(running.address)
    writes = 2 if stage.quick else 250
    running.wait_for(lambda status: status["store"]["compared"] > writes, "checked writes")
    running.act("/leader/kill")
    writes += running.status()["store"]["acknowledged"]
    running.wait_for(lambda status: status["store"]["compared"] > writes, "further writes")
    stage.wait_for("document.body.className === 'care'")
    stage.wait_for("document.querySelectorAll('#workers .running').length === 3")


def bench(stage: Stage) -> None:
    """Measure a temporary store."""
    size = ("--rounds=1", "--seconds=0.1", "--records=100") if stage.quick else ()
    stage.show("bench", "kv", "--mix", "A,C", *size, page="bench-kv.html")


def violation(stage: Stage) -> None:
    """Kill a Redis that keeps no log, and so loses acknowledged writes."""
    server = [require_program("redis-server"), "--bind", "127.0.0.1"]
    server += ["--port", "{port}", "--dir", "{dir}"]
    flags = ("--server", "--only", "kill", "--seed", 1, "--evidence", "run")
    stage.show("chaos", *flags, "--", *server, page="run/history.html", code=1)
    stage.tab.run("document.querySelector('#key-0 a').click(); scrollTo(0, 0)")


def cluster(stage: Stage) -> None:
    """Partition a Raft whose leader acknowledges writes before they are replicated."""
    raft = (ROOT / "tests/testing/programs/clusters/small_raft.py").read_text()
    Path("raft.py").write_text(raft.replace('"RAFT_MISTAKE", ""', '"", "early-reply"'))
    flags = ("--only", "partition", "--seconds", 86_400, "--patience", 10, "--evidence", "run")
    stage.show("chaos", "--server", "raft.py", *flags, page="run/history.html", code=1)
    stage.tab.run("document.querySelector('#key-0 a').click(); scrollTo(0, 0)")


def crash(stage: Stage) -> None:
    """Test the manual's program that renames a file without syncing it."""
    Path("save.py").write_text(blocks_of(ROOT / "docs/instruments/crash.md")[0][1])
    Path("data").mkdir()
    Path("data/state.json").write_text('{"orders": 0}')
    flags = ("--dir=data", "--check=python3 -m json.tool data/state.json", "--html=page.html")
    stage.show("crash", *flags, "--", "python3", "save.py", code=1)


SCENES: dict[str, tuple[Callable[[Stage], None], str]] = {
    "bench": (bench, ".plots"),
    "cluster": (cluster, "#key-0"),
    "count": (count, "#comparison"),
    "crash": (crash, "#timeline"),
    "dashboard": (dashboard, "[aria-labelledby=latency]"),
    "job": (job, "#partitions"),
    "playground": (playground, "[aria-labelledby=job]"),
    "violation": (violation, "#key-0"),
}
"""Scene of each picture, and the selector of the last element that it shows."""


def draw(out: Path, names: Iterable[str] = SCENES, *, quick: bool = False) -> None:
    """Write NAME.png for each of these scenes into a folder, given by its absolute path."""
    for name in names:
        print(f"drawing {name}.png", flush=True)
        scene, last = SCENES[name]
        with (
            TemporaryDirectory() as folder,
            chdir(folder),
            browser(Path(folder, "browser")) as chrome,
            programs(Path(folder)) as start,
            closing(Stage(tab := chrome.tab(), start, quick)) as stage,
        ):
            tab.size(WIDTH, 900)
            scene(stage)
            assert tab.errors == [], tab.errors
            text = tab.run(f"{VISIBLE_TEXT}(...{json.dumps([last, f'{Path.cwd()}/'])})")
            paths = re.findall(r"(?<![\w/<])/[\w.-]+/\S+", text)
            assert not paths, f"{name}.png would show paths of this machine: {paths}"
            (out / f"{name}.png").write_bytes(tab.screenshot(last))


if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - set(SCENES):
        sys.exit(f"There is no screenshot {min(unknown)!r}: choose from {', '.join(SCENES)}.")
    draw(ROOT / "docs/images", sys.argv[1:] or SCENES)
