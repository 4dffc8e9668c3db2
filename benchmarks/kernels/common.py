"""Registry of the workloads that time compiled code, and the data that they share.

A workload is named KERNEL.WHAT, after the compiled module that it times. It is a function that is
called before each timed run, in a temporary working directory, and returns the function to time.
That function takes a few milliseconds, and may write to the file "out".
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from engine.corpora.generate import make_generator

Run = Callable[[], Any]
WORKLOADS: dict[str, Callable[[], Run]] = {}
MEMORY = 64 << 20
MERGE = {"job": 1, "partition": 0, "memory": MEMORY}


def workload(name: str, *arguments: Any) -> Callable[[Callable[..., Run]], Callable[..., Run]]:
    """Return a decorator that registers a function, called with `arguments`, as the workload
    `name`. If its timed function can run repeatedly, add `@cache` so that the set-up runs only
    once."""

    def register(function: Callable[..., Run]) -> Callable[..., Run]:
        WORKLOADS[name] = partial(function, *arguments)
        return function

    return register


def repeat(times: int, function: Callable[..., Any], *arguments: Any) -> Run:
    """Return a function that repeats a call, and returns the last result."""

    def run() -> Any:
        for _ in range(times - 1):
            function(*arguments)
        return function(*arguments)

    return run


@cache
def descriptor(name: str) -> int:
    return os.open(name, os.O_RDWR | os.O_CREAT, 0o600)


def output() -> int:
    """Return the descriptor of the file "out", positioned at its start. It is not truncated,
    because overwriting a file costs the system less than extending it."""
    os.lseek(descriptor("out"), 0, os.SEEK_SET)
    return descriptor("out")


@cache
def generator(script: str, seed: int) -> Any:
    model = {"preset": "natural", "exponent": "1", "shift": "2.7", "beta": "0.5"}
    return make_generator(
        model | {"script": script, "seed": seed, "distinct": 30_000, "size": 1 << 20}
    )


def generate(script: str, seed: int) -> bytes:
    """Return the next MiB of a generator's text."""
    source, buffer = generator(script, seed), bytearray(1 << 18)
    source.begin_file(1 << 20)
    return b"".join([buffer[:size] for size in iter(partial(source.fill, buffer), 0)])


_first_text = cache(generate)


def text(script: str = "latin") -> bytes:
    return _first_text(script, 1)


@cache
def text_file(script: str = "latin") -> str:
    Path(script).write_bytes(text(script))
    return script


@cache
def text_lines() -> list[str]:
    return [line for line in text().decode().splitlines() if line]


@cache
def text_words() -> list[str]:
    return text().decode().split()[:60_000]


def sections(name: str, write: Callable[[int, int], Any]) -> list[tuple[int, int, int]]:
    """Write four sorted segments, each to its own file by `write(descriptor, number)`, and return
    (descriptor, offset, length) of each."""
    files = [descriptor(f"{name}-{number}") for number in range(4)]
    return [(fd, *write(fd, number)[0][:2]) for number, fd in enumerate(files)]
