"""Mutations of valid bytes. The seed is fixed; each soak has another one.

A failing input is printed as hex. Save it as a file in `regressions/TARGET/`, or for a decoder
without a target in `corpus/`; every later run tries it first.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from support import first_seed

FOLDER = Path(__file__).parent
CORPUS = FOLDER / "corpus"
ODD_BYTES = (
    bytes(4), b"\xff" * 4, b"\xff" * 8, b"\x7f" + b"\xff" * 7, b"\x80" + bytes(7),
    b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\xc0",
    b"\xcb\x7f\xf8" + bytes(6), b"\xcf" + b"\xff" * 8, b"\xd3\x80" + bytes(7), b"\xd4\x01\x00",
    b"\x91" * 100, b"\x81\xa1a\x01", b"\xc3", b"\xa1\xff", b"\x80\x04\x95",
)  # fmt: skip
"""Range limits, msgpack headers with large lengths, other msgpack types, and a pickle."""


def corpus(name: str) -> dict[str, bytes]:
    """Return the samples of a corpus by name: valid ones, and failures found earlier."""
    found = {path.stem: path.read_bytes() for path in sorted((CORPUS / name).glob("*.bin"))}
    assert found, f"{CORPUS}/{name} is empty: python {FOLDER}/seeds.py"
    return found


def mutate(rng: random.Random, data: bytes, others: list[bytes], tokens: Sequence[bytes]) -> bytes:
    """Return mutated bytes, with a few changes of all kinds."""
    made = bytearray(data)
    for _ in range(rng.randrange(1, 5)):
        at, kind = rng.randrange(len(made) + 1), rng.randrange(8)
        if kind == 0 and at < len(made):
            made[at] ^= 1 << rng.randrange(8)
        elif kind == 1 and at < len(made):
            made[at] = rng.randrange(256)
        elif kind == 2:
            made[at:at] = rng.randbytes(rng.randrange(1, 9))
        elif kind == 3:
            del made[at : at + rng.randrange(1, 17)]
        elif kind == 4:
            odd = rng.choice(tokens)
            made[at : at + rng.choice((0, len(odd)))] = odd
        elif kind == 5:
            del made[at:]
        elif kind == 6:
            other = rng.choice(others)
            begin = rng.randrange(len(other) + 1)
            made[at:at] = other[begin : begin + rng.randrange(1, 65)]
        else:
            made[at:at] = made[: rng.randrange(1, 33)]
    return bytes(made)


def mutants(name: str, good: list[bytes], rounds: int, tokens: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the good inputs, then `rounds` mutations of them."""
    yield from good
    rng = random.Random(f"{first_seed()} {name}")
    for _ in range(rounds):
        yield mutate(rng, rng.choice(good), good, tokens)


def fuzz(
    name: str,
    target: Callable[[bytes], object],
    refusals: tuple[type[Exception], ...],
    rounds: int,
    *,
    sealed: Callable[[bytes], bytes] = bytes,
) -> int:
    """Pass mutated samples to `target` and return the number of refused ones.

    The test fails for all other exceptions. `sealed` recomputes checksums, so that the code behind
    them is reached.
    """
    good = list(corpus(name).values())
    refused = 0
    for number, mutant in enumerate(mutants(name, good, rounds, ODD_BYTES)):
        data = sealed(mutant) if number >= len(good) and number % 2 else mutant
        try:
            target(data)
        except refusals:
            refused += 1
        except Exception as error:
            pytest.fail(f"{name}: {error!r} for {data.hex()}")
    return refused
