"""Inputs of a simulated job: ranges, batches and streams of words, and bad records and keys,
which crash the worker, hang, or raise an exception.

The scheduler gets only `splits` and `streams`. It does not know how many chunks a stream has, which
may be fewer or more than its splits.
"""

from __future__ import annotations

import random
from random import Random
from typing import Any

from engine.mapreduce.inputs.splits import REST
from engine.mapreduce.messages import RECORDS_PER_FILE, InputNote, Split

WORDS = ("a", "bee", "cat", "dog", "eel", "fox", "gnu", "hen")
NOTED_WORD = "gnu"
"""Word that makes a worker report an `InputNote` for the split that contains it."""
IDENTITY = (0, 0, 0)

Records = dict[int, str]
"""The words of a split, by the numbers of their records."""
SEGFAULT = -11
EXIT_CODES = (SEGFAULT, 0, 1)
"""Exit codes of a worker that reads a bad record."""
HANGS = 1001
"""Pseudo exit code for a record whose `map` call never returns, while the worker's heartbeat
continues."""
RAISES = 1000
"""Pseudo exit code for a key whose `reduce` call raises an exception. The worker skips that key by
itself."""


class BadRecords:
    """At most one record that makes `map` fail and one key that makes `reduce` fail, with their
    exit codes.

    The coordinator learns exit codes only from workers that it has started. So records that crash a
    worker are generated only for jobs without workers that join by themselves.
    """

    def __init__(self, rng: random.Random, plan: dict[str, Any], texts: list[Records]) -> None:
        self.records: dict[tuple[int, int], int] = {}
        """Exit codes by (split, record)."""
        self.keys: dict[str, int] = {}
        task = rng.choice([task for task, records in enumerate(texts) if records])
        record = rng.choice(list(texts[task]))
        if plan["poison"] and not plan["joined"]:
            self.records[task, record] = rng.choice((*EXIT_CODES, HANGS))
        code = rng.choice((RAISES, *EXIT_CODES))
        if plan["poison_key"] and (code == RAISES or not plan["joined"]):
            self.keys[rng.choice([word for records in texts for word in records.values()])] = code

    @property
    def count(self) -> int:
        """Return the number of records and keys that the job must be allowed to skip."""
        return len(self.records) + len(self.keys)


class JobInputs:
    """Random input of a simulated job: the splits that the scheduler sees, and the words that each
    really contains."""

    def __init__(self, rng: Random, plan: dict[str, Any]) -> None:
        self.splits: list[Split] = []
        self.records: list[Records] = []
        """Content of each split; none for those after the end of a stream."""
        self.streams: list[tuple[int, int]] = []
        self.chunks: dict[str, list[list[str]]] = {}
        """Words of each chunk, by the path of its stream."""
        kinds = ["stream"] * plan["streams"]
        if not (kinds and plan["only_streams"]):
            kinds += rng.choices(("range", "batch"), (3, 1), k=plan["tasks"])
        rng.shuffle(kinds)
        for number, kind in enumerate(kinds):
            path = f"{kind}-{number}"
            if kind == "stream":
                self._add_stream(rng, path, rng.randint(1, plan["chunks"]))
            elif kind == "batch":
                self._add_batch(path, [_draw_words(rng, 2) for _ in range(rng.randint(2, 3))])
            else:
                self.records.append(dict(enumerate(_draw_words(rng, 4))))
                self.splits.append(Split(path, 0, len(self.records[-1]), IDENTITY))

    def _add_batch(self, path: str, texts: list[list[str]]) -> None:
        records = {
            file * RECORDS_PER_FILE + number: word
            for file, words in enumerate(texts)
            for number, word in enumerate(words)
        }
        files = tuple((f"{path}/{file}", IDENTITY, "", "") for file in range(len(texts)))
        self.records.append(records)
        self.splits.append(Split(files[0][0], 0, len(records), IDENTITY, files=files))

    def _add_stream(self, rng: Random, path: str, count: int) -> None:
        chunks = self.chunks[path] = [_draw_words(rng, 3) for _ in range(count)]
        reserved = max(1, count + rng.choice((-3, -1, 0, 1, 4, 20)))
        self.streams.append((len(self.splits), len(self.splits) + reserved))
        for start in range(reserved):
            end = start + 1 if start + 1 < reserved else REST
            self.records.append(dict(enumerate(w for words in chunks[start:end] for w in words)))
            self.splits.append(Split(path, start, end, IDENTITY, chunk_bytes=1))


def notes_of(task: int, records: Records) -> list[InputNote]:
    """Return the remarks on the input that a worker reports after reading a split: one if the split
    contains `NOTED_WORD`, and otherwise none."""
    return [InputNote("word", f"split-{task}", 1)] if NOTED_WORD in records.values() else []


def _draw_words(rng: Random, limit: int) -> list[str]:
    return [rng.choice(WORDS) for _ in range(rng.randint(1, limit))]
