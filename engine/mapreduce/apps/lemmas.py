"""Reads the file of `--lemmas`, and packs it for workers.

A packed list has its size in memory, and then compressed lines with a lemma and its forms, which
tabs separate.
"""

from __future__ import annotations

import csv
import re
import zlib
from collections.abc import Callable, Iterable
from io import BytesIO
from itertools import batched

from engine.errors import UsageError
from engine.mapreduce.apps.lemma_formats import Row, parse_lemmas
from engine.mapreduce.apps.list_files import read_list_file

BYTES_MAX = 32 << 20
_PACKED_BYTES_MAX = 10 << 20
"""Limit for the compressed list of lemmas. It must fit into one message to a worker, together with
the stop words."""
_FORM_BYTES, _LEMMA_BYTES = 90, 60
"""Memory of a form and of a lemma in the result of `unpack_lemmas`, apart from their letters."""
_HEADER_BYTES = 8
_BATCH_ROWS = 1024
_control = re.compile("[\0-\x08\x0b-\x1f]")


def read_lemmas(path: str, normalize: Callable[[str], str]) -> bytes:
    """Read the file of `--lemmas`, and return it as a packed list. Raises an EngineError.

    `normalize` converts a text to the case and the spelling in which words are looked up.
    """
    text = read_list_file("--lemmas", path, BYTES_MAX, "a lemma and its forms in each line")
    try:
        packed = _pack(parse_lemmas(text), normalize)
    except (ValueError, csv.Error) as error:
        raise UsageError(f"--lemmas {path}: {error}.") from error
    if len(packed) > _PACKED_BYTES_MAX:
        limit = f"{_PACKED_BYTES_MAX >> 20} MiB"
        raise UsageError(f"--lemmas {path}: exceeds {limit} even when compressed; shorten it.")
    return packed


def _pack(rows: Iterable[Row], normalize: Callable[[str], str]) -> bytes:
    """Return a packed list. Raises ValueError if it has no forms."""
    compressor, pieces, memory, has_forms = zlib.compressobj(1), [], 0, False
    for batch in batched((row for row in rows if row and row[0]), _BATCH_ROWS, strict=False):
        has_forms = has_forms or any(any(row[1:]) for row in batch)
        lines = _control.sub("", "\n".join(map("\t".join, batch))) + "\n"
        # An ordinary space would make a lemma look like an n-gram.
        lines = normalize(lines).replace(" ", "\N{NO-BREAK SPACE}")
        pieces.append(compressor.compress(data := lines.encode()))
        memory += len(data) + _FORM_BYTES * data.count(b"\t")
        memory += _LEMMA_BYTES * len({row[0] for row in batch})
    if not has_forms:
        advice = "write a lemma and its forms in each line, such as 'go, goes, went'"
        raise ValueError(f"has no forms; {advice}")
    return b"".join([memory.to_bytes(_HEADER_BYTES), *pieces, compressor.flush()])


def unpack_lemmas(packed: bytes, elisions: Iterable[str]) -> dict[bytes, bytes]:
    """Turn a packed list into a dict from each form to its lemma.

    If a form has several lemmas, the first wins. A lemma that is no form is its own lemma. A form
    that is one of the `elisions`, such as `l'`, is also entered without its apostrophe, since the
    job's words lose it.
    """
    lemma_of: dict[bytes, bytes] = {}
    lemmas = [b""]
    for line in BytesIO(zlib.decompress(packed[_HEADER_BYTES:])):
        lemma, *forms = line[:-1].split(b"\t")
        if lemma != lemmas[-1]:  # otherwise the forms of one lemma share an object
            lemmas.append(lemma)
        for form in forms:
            lemma_of.setdefault(form, lemmas[-1])
    for elision in elisions:
        for form in {elision.encode(), elision.capitalize().encode()} & lemma_of.keys():
            lemma_of[form.strip(b"'")] = lemma_of[form]
    for lemma in lemmas:
        lemma_of.setdefault(lemma, lemma)
    return lemma_of


def lemmas_memory(packed: bytes) -> int:
    """Return about how many bytes the result of `unpack_lemmas` takes."""
    return int.from_bytes(packed[:_HEADER_BYTES])
