"""Generates prose of any size whose word counts are known exactly.

The generator counts each word while it writes, so `_counts.tsv` and the digests in the manifest do
not depend on reading the text again: they can verify a word counter. `engine.corpora.text_model`
has the statistics, `ext/inputs/text_generator.pyx` the loop.

The same arguments give the same bytes, on any platform and with any buffer size. A text has exactly
the requested length. No file ends within a word: the space in which no further word fits is filled
with a line of dashes, and the last byte is a line break.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from engine.corpora import dataset_dir, text_model
from engine.errors import EngineError, UsageError

if TYPE_CHECKING:
    from concurrent.futures import Executor
    from io import FileIO

BUFFER = 4 << 20
FILE_BYTES = 64 << 20
"""Default size of one file: 1 GiB is 16 files, enough to keep all cores of a laptop busy."""
FILE_BYTES_MIN = 64
SIZE_MAX = 1 << 44
WORDS_MAX = 1 << 28
LINES_AT_ONCE = 1 << 16

Progress = Callable[[str], None]


class Counts(NamedTuple):
    """Summary of a text's word counts: the number of different words, and the SHA-256 of the sorted
    lines `word count`."""

    distinct: int
    sha256: str


class Generated(NamedTuple):
    """Result of `generate`.

    `exact` summarizes the word counts with "The" and "the" as different words, and `folded` with
    case ignored. `already` is true if the folder held this text before, so that nothing was
    written.
    """

    to: str
    files: list[dict[str, Any]]
    size: int
    words: int
    exact: Counts
    folded: Counts
    seconds: float
    already: bool


def parse_size(text: str) -> int:
    """Parse a size such as "4096", "64M" or "1G" into bytes. The suffixes K, M, G and T are powers
    of 1024. Raises UsageError."""
    number, suffix = text.strip(), ""
    if number[-1:].isalpha():
        number, suffix = number[:-1], number[-1:].upper()
    if suffix not in ("", "K", "M", "G", "T") or not number.isascii() or not number.isdigit():
        raise UsageError(f"{text!r} is not a size; write bytes, or 64M, 1G (powers of 1024).")
    return int(number) << 10 * ("KMGT".index(suffix) + 1 if suffix else 0)


def generate(
    to: str,
    size: int,
    seed: int = 1,
    *,
    preset: str = "natural",
    script: str = "latin",
    distinct: int | None = None,
    files: int | None = None,
    exponent: str | None = None,
    shift: str | None = None,
    beta: str | None = None,
    progress: Progress | None = None,
    force: bool = False,
) -> Generated:
    """Write `size` bytes of text into the folder `to`, with its manifest and `_counts.tsv`.

    `distinct` is the number of different words, ignoring case; `exponent` and `shift` are the
    parameters of Zipf–Mandelbrot, `beta` that of Heaps, as decimal numbers. Defaults come from the
    preset. A folder that already holds exactly this text is left unchanged. Only `force` replaces
    files that engine has not written. Raises UsageError and EngineError.
    """
    arguments = text_arguments(size, seed, preset, script, distinct, files, exponent, shift, beta)
    if existing := _existing_result(to, arguments):
        return existing
    dataset_dir.check_names(to, [*_file_names(arguments), dataset_dir.COUNTS], force)
    return _write(to, arguments, progress or (lambda _: None))


def text_arguments(
    size: int,
    seed: int,
    preset: str,
    script: str,
    distinct: int | None,
    files: int | None,
    exponent: str | None,
    shift: str | None,
    beta: str | None,
) -> dict[str, Any]:
    """Check the arguments of `generate` that determine the text, and return them as a dict with
    defaults filled in. Raises UsageError."""
    _check_name("preset", preset, text_model.PRESETS)
    _check_name("script", script, text_model.SCRIPTS)
    chosen = text_model.PRESETS[preset]
    file_count = max(1, size // FILE_BYTES) if files is None else files
    if not 0 <= seed < 1 << 64:
        raise UsageError(f"Seed {seed} is not in 0 … 2^64 - 1.")
    if file_count < 1 or not FILE_BYTES_MIN * file_count <= size <= SIZE_MAX:
        raise UsageError(
            f"{size} bytes in {file_count} files: a file has {FILE_BYTES_MIN} bytes or more, "
            f"and the whole at most {SIZE_MAX >> 40} TiB."
        )
    words_max = min(file_count * (size // file_count // text_model.TOKEN_BYTES_MAX), WORDS_MAX)
    if distinct is None:
        distinct = min(text_model.vocabulary_size(chosen, size), words_max)
    if not 1 <= distinct <= words_max:
        raise UsageError(
            f"{distinct} different words do not fit {size} bytes: ask for 1 to {words_max}."
        )
    return {
        "generator": 1,
        "size": size,
        "seed": seed,
        "preset": preset,
        "script": script,
        "distinct": distinct,
        "files": file_count,
        "exponent": _decimal("exponent", exponent or chosen.exponent, 0, 4),
        "shift": _decimal("shift", shift or chosen.shift, 0, 1000),
        "beta": _decimal("beta", beta or chosen.beta, 0, 1),
    }


def _check_name(kind: str, name: str, known: Iterable[str]) -> None:
    if name not in known:
        raise UsageError(f"There is no {kind} {name!r}; there are {', '.join(known)}.")


def _decimal(name: str, text: str, low: int, high: int) -> str:
    from decimal import Decimal, InvalidOperation

    try:
        if low <= Decimal(text) <= high:
            return str(Decimal(text).normalize())
    except InvalidOperation:
        pass
    raise UsageError(f"{name} {text!r} is not a number from {low} to {high}.")


def _existing_result(to: str, arguments: dict[str, Any]) -> Generated | None:
    """Return the result if the folder already holds this text, according to its manifest and file
    sizes."""
    manifest = dataset_dir.read_manifest(to)
    if manifest is None or manifest.get("arguments") != arguments:
        return None
    try:
        for entry in manifest["files"]:
            if os.stat(os.path.join(to, entry["name"])).st_size != entry["bytes"]:
                return None
        exact, folded = Counts(**manifest["exact"]), Counts(**manifest["folded"])
        words = int(manifest["words"])
    except OSError, KeyError, TypeError, ValueError:
        return None
    return Generated(to, manifest["files"], arguments["size"], words, exact, folded, 0.0, True)


def _write(to: str, arguments: dict[str, Any], progress: Progress) -> Generated:
    import time

    started = time.monotonic()
    with dataset_dir.staging_dir(to) as staging:
        _check_space(staging, arguments["size"])
        progress(f"generating a vocabulary of {arguments['distinct']:,} words")
        generator = make_generator(arguments)
        try:
            files = _write_files(staging, arguments, generator, progress)
            progress("sorting the counts")
            with open(os.path.join(staging, dataset_dir.COUNTS), "wb") as file:
                exact = _count(generator, file)
        except OSError as error:
            raise EngineError(f"{to}: cannot be written ({error.strerror}).") from error
        folded = _count(generator) if _has_capitals(arguments) else exact
        manifest = {
            "source": "generator",
            "arguments": arguments,
            "words": generator.words_written,
            "exact": exact._asdict(),
            "folded": folded._asdict(),
            "files": files,
        }
        dataset_dir.install(staging, to, manifest)
    seconds = time.monotonic() - started
    size, words = arguments["size"], generator.words_written
    return Generated(to, files, size, words, exact, folded, seconds, False)


def _check_space(staging: str, size: int) -> None:
    status = os.statvfs(staging)
    free = status.f_bavail * status.f_frsize
    if free < size:
        parent = os.path.dirname(staging)
        raise EngineError(f"{size:,} bytes do not fit: {parent} has {free:,} free.")


def _has_capitals(arguments: dict[str, Any]) -> bool:
    """Return whether the text that `arguments` describe begins its sentences with capitals."""
    preset = text_model.PRESETS[arguments["preset"]]
    return preset.capitals and text_model.SCRIPTS[arguments["script"]].capitals


def make_generator(arguments: dict[str, Any]) -> Any:
    """Return the compiled text generator for `arguments`, which come from `text_arguments`. Raises
    UsageError."""
    from engine.kernels.text_generator import TextGenerator

    preset = text_model.PRESETS[arguments["preset"]]
    script = text_model.SCRIPTS[arguments["script"]]
    small = script.letters + script.accents
    words, size = arguments["distinct"], arguments["size"]
    try:
        return TextGenerator(
            arguments["seed"],
            letters=[(letter.encode(), letter.upper().encode()) for letter in small],
            draw=text_model.letter_table(script),
            accents=bytes(range(len(script.letters), len(small))),
            accented=8,  # of 256: about 3 % of the words
            lengths=text_model.word_lengths(preset, script),
            slots=text_model.rank_table(words, arguments["exponent"], arguments["shift"]),
            growth=text_model.vocabulary_growth(words, size, arguments["beta"]),
            separators=text_model.separators(script),
            line=script.line,
            capitals=_has_capitals(arguments),
        )
    except OverflowError as error:
        raise UsageError(f"{error}; ask for fewer with --distinct.") from error
    except MemoryError as error:
        raise EngineError(f"{words:,} different words do not fit in memory.") from error


def _file_names(arguments: dict[str, Any]) -> list[str]:
    count = arguments["files"]
    digits = len(str(count))
    return [f"{arguments['preset']}-{number:0{digits}}.txt" for number in range(1, count + 1)]


def _write_files(
    staging: str, arguments: dict[str, Any], generator: Any, progress: Progress
) -> list[dict[str, Any]]:
    """Write all text files, and return their entries for the manifest. One thread generates text
    while another writes it, both without the GIL."""
    from concurrent.futures import ThreadPoolExecutor

    size, count = arguments["size"], arguments["files"]
    buffers = (bytearray(BUFFER), bytearray(BUFFER))
    files = []
    with ThreadPoolExecutor(max_workers=1) as writer:
        for number, name in enumerate(_file_names(arguments)):
            length = size * (number + 1) // count - size * number // count
            generator.begin_file(length)
            crc = _write_file(os.path.join(staging, name), generator, buffers, writer)
            files.append({"name": name, "bytes": length, "crc32c": f"{crc:08x}"})
            progress(f"{name}: {length:,} bytes")
    assert generator.vocabulary == arguments["distinct"], "every word was to be shown"
    return files


def _write_file(
    path: str, generator: Any, buffers: tuple[bytearray, bytearray], writer: Executor
) -> int:
    """Write one file and return its CRC32C. Raises OSError."""
    crc, buffer_index = 0, 0
    with open(path, "wb", buffering=0) as file:
        writing = None
        while filled := generator.fill(buffers[buffer_index]):
            if writing is not None:
                crc = writing.result()
            writing = writer.submit(_append, file, memoryview(buffers[buffer_index])[:filled], crc)
            buffer_index = 1 - buffer_index
        return writing.result() if writing is not None else crc


def _append(file: FileIO, data: memoryview, crc: int) -> int:
    from engine.kernels.checksum import crc32c

    done = 0
    while done < len(data):
        done += file.write(data[done:])
    return crc32c(data, crc)


def _count(generator: Any, file: BinaryIO | None = None) -> Counts:
    """Return the summary of the generated word counts.

    With `file`, the counts are case-sensitive, and are also written to it as sorted lines `word
    count`. Without it, case is ignored.
    """
    import hashlib

    digest, folded = hashlib.sha256(), file is None
    forms = generator.sort(folded=folded)
    for first in range(0, forms, LINES_AT_ONCE):
        lines = generator.lines(first, min(first + LINES_AT_ONCE, forms), folded=folded)
        digest.update(lines)
        if file is not None:
            file.write(lines)
    return Counts(forms, digest.hexdigest())
