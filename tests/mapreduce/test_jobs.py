"""The example jobs of docs/jobs/writing.md, on one and two workers, compared with plain Python."""

from __future__ import annotations

import math
import re
import statistics
import sys
from collections import Counter, defaultdict
from datetime import datetime, timedelta
from pathlib import Path
from random import Random

import pytest
from support import run

from engine_cmd import main as program

JOBS = Path(__file__).parent / "jobs"
WORDS = ["the", "a", "whale", "sea", "ship", "captain", "white", "Leg,", "of", "deep", "night"]

Flags = list[str]


@pytest.fixture(params=[[], ["--workers", "2"]], ids=["one-worker", "two-workers"])
def flags(request: pytest.FixtureRequest) -> Flags:
    return request.param


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an empty directory for inputs; outputs are written beside it."""
    monkeypatch.setattr(sys, "path", list(sys.path))  # running a job adds its directory
    (tmp_path / "in").mkdir()
    return tmp_path / "in"


def write(folder: Path, **files: list[str]) -> None:
    for name, lines in files.items():
        (folder / name.replace("_", ".")).write_text("".join(f"{line}\n" for line in lines))


def halves(folder: Path, lines: list[str]) -> None:
    """Write lines into two files, so that both of two workers get tasks."""
    write(folder, a_txt=lines[: len(lines) // 2], b_txt=lines[len(lines) // 2 :])


def outputs(out: Path) -> list[str]:
    texts = [path.read_text() for path in sorted(out.glob("mr-out-*"))]
    return "".join(texts).splitlines()


def result(job: str, folder: Path, flags: Flags) -> list[str]:
    """Run a job and return its lines, sorted."""
    out = folder.parent / "out"
    arguments = [str(JOBS / f"{job}.py"), str(folder), "--out", str(out), *flags]
    assert program.run(["mr", "run", *arguments]) == 0
    return sorted(outputs(out))


def by_first(pairs: list[tuple[str, str]]) -> dict[str, list[str]]:
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return groups


def visits() -> list[str]:
    """Return the lines of a log, in the order of time."""
    random, time, lines = Random(1), datetime(2026, 1, 1), []
    for _ in range(500):
        time += timedelta(minutes=random.choice([0, 1, 5, 20, 90]))
        lines.append(f"{time.isoformat()} u{random.randrange(9)} /{random.randrange(50)}")
    return lines


def texts() -> dict[str, str]:
    random = Random(2)
    return {
        f"{name}.txt": "".join(random.choice(WORDS[at:]) + random.choice(" \n") for _ in range(200))
        for at, name in enumerate(["ahab", "ishmael", "queequeg"])
    }


def test_top_ten(folder: Path, flags: Flags) -> None:
    random = Random(3)
    offers = [(random.choice("abc"), f"p{i}", random.randrange(100)) for i in range(200)]
    halves(folder, [f"{category},{product},{price}" for category, product, price in offers])
    wanted = []
    for category in "abc":
        best = sorted(((price, p) for c, p, price in offers if c == category), reverse=True)[:10]
        wanted += [f"{category} {product} {price}" for price, product in best]
    assert result("top_ten", folder, flags) == sorted(wanted)


def test_join(folder: Path, flags: Flags) -> None:
    random = Random(4)
    users = {number: f"name{number}" for number in range(-5, 20)}
    orders = [(random.randrange(30), f"p{i}, blue") for i in range(100)]
    write(
        folder,
        users_csv=["user,name", *(f"{user},{name}" for user, name in users.items())],
        orders_csv=["user,product", *(f'{user},"{product}"' for user, product in orders)],
    )
    wanted = [f"{users[user]} {product}" for user, product in orders if user in users]
    assert result("join", folder, flags) == sorted(wanted)


def test_sessions(folder: Path, flags: Flags) -> None:
    lines = visits()
    halves(folder, lines[250:] + lines[:250])
    wanted = []
    for user, requests in by_first([(line.split()[1], line) for line in lines]).items():
        times = [datetime.fromisoformat(line.split()[0]) for line in requests]
        starts = [i for i in range(1, len(times)) if times[i] - times[i - 1] > timedelta(hours=0.5)]
        for start, end in zip([0, *starts], [*starts, len(times)], strict=True):
            wanted.append(" ".join([user, *(line.split()[2] for line in requests[start:end])]))
    assert len(wanted) > 9
    assert result("sessions", folder, flags) == sorted(wanted)


def test_ngrams(folder: Path, flags: Flags) -> None:
    wanted: Counter[str] = Counter()
    for name, text in texts().items():
        (folder / name).write_text(text)
        words = re.findall("[a-z]+", text.lower())
        wanted.update(map(" ".join, zip(words, words[1:], words[2:], strict=False)))
    lines = [f"{ngram} {count}" for ngram, count in wanted.items()]
    assert result("ngrams", folder, flags) == sorted(lines)


def test_sort_numbers(folder: Path, flags: Flags) -> None:
    random = Random(5)
    numbers = [int(random.gauss(0, 1000)) for _ in range(20_000)]
    write(folder, numbers_txt=[str(number) for number in numbers])
    out = folder.parent / "out"
    command = [sys.executable, JOBS / "sort_numbers.py", folder / "numbers.txt", "--out", out]
    ran = run([*map(str, command), *flags])
    assert (ran.code, ran.err) == (0, "")
    assert outputs(out) == [str(number) for number in sorted(numbers)]
    sizes = [path.stat().st_size for path in out.glob("mr-out-*")]
    assert max(sizes) < 2 * min(sizes)


def test_visitors(folder: Path, flags: Flags) -> None:
    halves(folder, visits())
    seen = by_first([(line[:10], line.split()[1]) for line in visits()])
    wanted = [f"{day} {len(set(users))}" for day, users in seen.items()]
    assert result("visitors", folder, flags) == sorted(wanted)


def test_keywords(folder: Path, flags: Flags) -> None:
    found = {name: re.findall("[a-z]+", text.lower()) for name, text in texts().items()}
    for name, text in texts().items():
        (folder / name).write_text(text)
    out = folder.parent / "keywords"
    command = [sys.executable, JOBS / "keywords.py", folder, "--out", out]
    ran = run([*map(str, command), *flags])
    assert (ran.code, ran.err) == (0, "")
    wanted = []
    for name, words in found.items():
        weights = {
            word: words.count(word)
            / len(words)
            * math.log(len(found) / sum(word in other for other in found.values()))
            for word in words
        }
        best = sorted(weights, key=lambda word: (weights[word], word), reverse=True)
        wanted.append(" ".join([name, *best[:5]]))
    assert sorted(outputs(out)) == wanted


def test_mean_median(folder: Path, flags: Flags) -> None:
    random = Random(6)
    degrees = {city: [random.uniform(-9, 30) for _ in range(99)] for city in ("Bonn", "Oslo")}
    write(folder, **{f"{c}_csv": [f"{c},{d!r}" for d in found] for c, found in degrees.items()})
    wanted = [
        f"{city},{sum(found) / 99:.2f},{statistics.median(found):.2f}"
        for city, found in degrees.items()
    ]
    assert result("mean_median", folder, flags) == wanted
