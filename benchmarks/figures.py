"""Draws the manual's chart from the saved benchmark results of word count and the store.

    python benchmarks/figures.py [--folder benchmarks/out] [--publish docs/images/figures.svg]

It draws whatever was measured to FOLDER/figures.svg. The manual's picture is replaced only if the
results come from a full run. The picture has a background of its own, so it is readable on any
page.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

from harness.system_info import ROOT
from harness.workload import HERE
from jobs.competitors import STD_RUST, TUNED_RUST
from store.report import CLIENTS

MANUAL_PICTURE = ROOT / "docs/images/figures.svg"
CORPORA = ("books", "repeated", "natural")
LIMIT = "C, the limit"
COUNTERS = ("engine", LIMIT, TUNED_RUST, STD_RUST)
STORES = {"ours": "engine", "etcd": "etcd", "redis": "Redis"}
LOADS = {"put": "Durable writes", "get": "Reads"}
FULL_BYTES, FULL_ROUNDS, FULL_SECONDS = 0.99e9, 5, 1.0
"""Results count as a full run only if they reach these minimums: the size of the large corpora, the
number of rounds, and the seconds of each measurement of a store."""

MARGIN, PANEL, NAMES, BAR, LINE = 16, 280, 78, 130, 17
"""Sizes in pixels: the margin around the picture; the widths of a panel, of its column of names and
of its longest bar; and the height of a row."""
STYLE = (
    "text{font:12px system-ui,sans-serif;fill:#1f2328}.title{font-size:15px;font-weight:600}"
    ".group,text.ours{font-weight:600}.note{fill:#59636e}.page{fill:#fff;stroke:#d1d9e0}"
    "rect.ours{fill:#1a7f64}rect.other{fill:#a8b3bd}"
    "@media(prefers-color-scheme:dark){text{fill:#e6edf3}.note{fill:#9ea7b3}"
    ".page{fill:#0d1117;stroke:#3d444d}rect.ours{fill:#3fb68b}rect.other{fill:#5c6873}}"
)

Saved = Mapping[str, Any]
"""The parsed JSON of a file of benchmark results; empty if the file does not exist."""


class Bar(NamedTuple):
    name: str
    value: float
    label: str


class Panel(NamedTuple):
    """A column of the picture. Each group of bars has its own scale."""

    title: str
    unit: str
    groups: dict[str, list[Bar]]


# --- from results to panels ----------------------------------------------------------------------


def read_results(path: Path) -> Saved:
    try:
        return dict(json.loads(path.read_text()))
    except FileNotFoundError:
        return {}
    except ValueError:
        raise SystemExit(f"{path} is not a file of results: run `make bench` again.") from None


def correct_rows(table: Saved) -> dict[str, Saved]:
    """Return the rows with a correct output, by their names in the picture."""
    return {
        LIMIT if row["name"] == table.get("limit") else row["name"]: row
        for row in table["rows"]
        if row["answer"] == "equal"
    }


def word_count_panel(words: Saved) -> Panel:
    groups = {}
    for table in words.get("tables", ()):
        rows = correct_rows(table)
        names = [name for name in (*COUNTERS, "DuckDB") if name in rows]
        if table["kind"] in CORPORA and names:
            times = [(name, rows[name]["wall"]) for name in names]
            groups[table["title"]] = [Bar(name, wall, duration(wall)) for name, wall in times]
    return Panel("Word count", "time of the whole command, less is better", groups)


def duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 0.5 else f"{seconds:.2f} s"


def store_panel(store: Saved, load: str) -> Panel:
    groups: dict[str, list[Bar]] = {}
    for row in store.get("throughput", ()):
        if row["protocol"] == load and row["store"] in STORES:
            title = "1 client" if row["clients"] == 1 else f"{row['clients']:,} clients"
            bar = Bar(STORES[row["store"]], row["ops"], f"{row['ops']:,.0f}")
            groups.setdefault(title, []).append(bar)
    return Panel(LOADS[load], "per second, more is better", groups)


def shortcomings(words: Saved, store: Saved) -> Iterator[str]:
    """Yield each reason why the results do not count as those of a full run."""
    tables = {table["kind"]: table for table in words.get("tables", ())}
    for kind in CORPORA:
        rows = correct_rows(tables[kind]) if kind in tables else {}
        if absent := [name for name in COUNTERS if name not in rows]:
            yield f"the corpus {kind} has no correct result of {'; '.join(absent)}"
        elif kind != "books" and rows["engine"]["bytes"] < FULL_BYTES:
            yield f"the corpus {kind} is smaller than 1 GB"
        elif len(rows["engine"]["turns"]) < FULL_ROUNDS:
            yield f"the corpus {kind} has fewer than {FULL_ROUNDS} rounds"
    measured = {
        (row["store"], row["protocol"], row["clients"])
        for row in store.get("throughput", ())
        if len(row["turns"]) >= FULL_ROUNDS and store.get("seconds", 0) >= FULL_SECONDS
    }
    for who, name in STORES.items():
        if any((who, load, clients) not in measured for load in LOADS for clients in CLIENTS):
            yield f"the store {name} lacks {FULL_ROUNDS} rounds of {FULL_SECONDS:g} s of some load"


def footnotes(words: Saved, store: Saved) -> list[str]:
    machines = [saved["machine"] for saved in (words, store) if saved]
    where = dict.fromkeys(f"{m['cpu']}, {m['cores']} cores, {m['when'][:10]}" for m in machines)
    notes = [f"Medians of paired runs; each group has its own scale. {'; '.join(where)}."]
    if store:
        notes.append(
            "Three replicas of each store. Redis (AOF always, WAIT 1) has a write on one disk, "
            "not on two, and its reads are not linearizable."
        )
    return notes


# --- from panels to SVG --------------------------------------------------------------------------


def text(x: float, y: float, words: str, style: str, anchor: str = "start") -> str:
    place = f'x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}"'
    return f'<text {place} class="{style}">{escape(words)}</text>'


def draw_panel(panel: Panel, left: int) -> tuple[list[str], int]:
    """Return the elements of a panel, and the position of its last line."""
    y = MARGIN + 2 * LINE
    shapes = [text(left, y - LINE, panel.title, "title"), text(left, y, panel.unit, "note")]
    for title, bars in panel.groups.items():
        y += LINE + 8
        shapes.append(text(left, y, title, "group"))
        longest, x = max(bar.value for bar in bars), left + NAMES
        for bar in bars:
            y += LINE
            style = "ours" if bar.name == "engine" else "other"
            width = max(1, BAR * bar.value / longest)
            shapes.append(
                text(x - 6, y, bar.name, style, "end")
                + f'<rect x="{x}" y="{y - 11}" width="{width:.1f}" height="13" class="{style}"/>'
                + text(x + width + 5, y, bar.label, style)
            )
    return shapes, y


def draw(panels: Sequence[Panel], notes: Sequence[str]) -> str:
    drawn = [draw_panel(panel, MARGIN + PANEL * at) for at, panel in enumerate(panels)]
    bottom = max(y for _, y in drawn) + LINE // 2
    width, height = 2 * MARGIN + 3 * PANEL, bottom + LINE * len(notes) + MARGIN
    size = f'viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
        "<title>Word count and the store, compared with other systems</title>",
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{width - 1}" height="{height - 1}" rx="6" class="page"/>',
        *(shape for shapes, _ in drawn for shape in shapes),
        *(text(MARGIN, bottom + LINE * at, note, "note") for at, note in enumerate(notes, 1)),
        "</svg>\n",
    ]
    return "\n".join(lines)


# --- files ---------------------------------------------------------------------------------------


def draw_saved(folder: Path, publish: Path | None) -> str | None:
    """Draw the results in `folder`, and also to `publish` if they are those of a full run.

    Returns a message about what was written, or None if there are no results.
    """
    words, store = read_results(folder / "wordcount.json"), read_results(folder / "store.json")
    panels = [word_count_panel(words), *(store_panel(store, load) for load in LOADS)]
    if not (panels := [panel for panel in panels if panel.groups]):
        return None
    picture, path = draw(panels, footnotes(words, store)), folder / "figures.svg"
    path.write_text(picture, "utf-8")
    if not publish:
        return f"Drew {path}."
    if reasons := list(shortcomings(words, store)):
        return "\n- ".join([f"Drew {path}. {publish} is unchanged, because", *reasons])
    publish.write_text(picture, "utf-8")
    return f"Drew {path} and {publish}."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--folder", type=Path, default=HERE / "out", help="with wordcount.json and store.json")
    add("--publish", type=Path, default=MANUAL_PICTURE, metavar="FILE", help="for a full run")
    options = parser.parse_args()
    if not (message := draw_saved(options.folder, options.publish)):
        raise SystemExit(f"{options.folder} has no results to draw: run `make bench`.")
    print(message)


if __name__ == "__main__":
    main()
