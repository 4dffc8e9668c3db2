"""Counts of the playground: compares the output of a round with that of an undisturbed run."""

from __future__ import annotations

import shutil
from pathlib import Path

OUTPUT_FILES = "mr-out-*"


def read_output(folder: Path) -> dict[str, bytes]:
    """Return the content of a job's output files by name, without those that cannot be read."""
    files = {}
    for path in sorted(folder.glob(OUTPUT_FILES)):
        try:
            files[path.name] = path.read_bytes()
        except OSError:
            continue
    return files


def find_difference(output: dict[str, bytes], reference: dict[str, bytes]) -> str:
    """Return the first difference between two outputs as a phrase, or "" if they are identical."""
    for name in sorted(output.keys() | reference.keys()):
        if name not in output or name not in reference:
            return f"{name} is {'missing' if name in reference else 'an additional file'}"
        if output[name] == reference[name]:
            continue
        found, expected = _counts(output[name]), _counts(reference[name])
        for word in (*expected, *found):
            if found.get(word) != expected.get(word):
                counts = f"{found.get(word, '0'):.20} instead of {expected.get(word, '0')}"
                return f"the count of {word[:40]!r} is {counts}"
        return f"{name} has repeated or reordered lines"
    return ""


def _counts(content: bytes) -> dict[str, str]:
    lines = [line.partition(" ") for line in content.decode(errors="replace").splitlines()]
    return {word: count for word, _, count in lines}


def remove_one_word(folder: Path) -> str:
    """Subtract 1 from the largest count in an output file, and return a sentence about it. Raises
    OSError, or ValueError if the file has no counts."""
    path = min(folder.glob(OUTPUT_FILES))
    counts = _counts(path.read_bytes())
    word = max(counts, key=lambda word: int(counts[word]))
    counts[word] = str(int(counts[word]) - 1)
    path.write_bytes("".join(f"{word} {count}\n" for word, count in counts.items()).encode())
    return f"Planted a loss: subtracted 1 from the count of {word!r} in {folder.name}/{path.name}."


def restore_output(folder: Path, reference: dict[str, bytes]) -> None:
    """Replace an output with the files of the undisturbed run. Raises OSError."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, content in reference.items():
        (folder / name).write_bytes(content)
