"""Inputs of the benchmark of scaling: texts, their compressed forms, and a MediaWiki dump.

All that is made from some files is kept in a folder that is named after their paths, sizes and
modification times, and is reused by later runs.
"""

from __future__ import annotations

import bz2
import hashlib
import shutil
import subprocess
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path

from jobs import corpus_forms as forms
from jobs.extraction import documents, marked
from jobs.inputs import Corpus

SMALL_BYTES = 3_000_000
XZ_BLOCK_BYTES = 24 << 20
"""Size of a block in the xz file, the same as `xz -T2` chooses. A small text gets smaller
blocks."""
XZ_BLOCKS_MIN = 8
DUMP_HEAD = """<mediawiki>
<siteinfo>
<namespaces>
<namespace key="10">Template</namespace>
</namespaces>
</siteinfo>
"""
MARKUPS = (
    "[[Other page|{}]]",
    "''{}''",
    "[[Page|{}]]",
    "{} {{{{note|year=2001}}}}",
    "{}&lt;ref&gt;{{{{cite book|title=A title|page=7}}}}&lt;/ref&gt;",
)


class Source:
    """Input files, with a cache folder for files that are derived from them."""

    def __init__(self, paths: Sequence[Path], cache: Path) -> None:
        self.paths = tuple(paths)
        identity = [(str(path), path.stat().st_size, path.stat().st_mtime_ns) for path in paths]
        self.folder = cache / f"scaling-{hashlib.sha256(repr(identity).encode()).hexdigest()[:12]}"

    def made(self, name: str, write: Callable[[Path], object]) -> Path:
        """Return the path of the derived file `name`. If it is not cached yet, `write` is called to
        create it."""
        self.folder.mkdir(parents=True, exist_ok=True)
        return forms.filled_once(self.folder / name, lambda folder: write(folder / name)) / name


class Texts(Source):
    """Plain text files."""

    @cached_property
    def bytes(self) -> int:
        return sum(path.stat().st_size for path in self.paths)

    def joined(self) -> Path:
        def write(to: Path) -> None:
            with to.open("wb") as file:
                file.writelines(path.read_bytes() for path in self.paths)

        return self.made("all.txt", write)

    def small(self) -> Path:
        """Return the path of a file with about the first `SMALL_BYTES` of the text."""

        def write(to: Path) -> None:
            with self.joined().open("rb") as file:
                to.write_bytes(b"".join(file.readlines(SMALL_BYTES)))

        return self.made("small.txt", write)

    def bzip2(self) -> Path:
        """Return the path of a file with the text as a single bzip2 stream, as the command `bzip2`
        writes it."""

        def write(to: Path) -> None:
            with self.joined().open("rb") as plain, bz2.open(to, "wb") as file:
                shutil.copyfileobj(plain, file)

        return self.made("all.txt.bz2", write)

    def xz(self) -> Path:
        """Return the path of an xz file with the text in several blocks. The command `xz` writes
        it, because Python's `lzma` cannot write blocks."""

        def write(to: Path) -> None:
            block_bytes = min(XZ_BLOCK_BYTES, self.bytes // XZ_BLOCKS_MIN + 1)
            command = ["xz", "-T2", f"--block-size={block_bytes}", "-c", str(self.joined())]
            with to.open("wb") as file:
                subprocess.run(command, stdout=file, check=True)

        return self.made("all.txt.xz", write)


class Dump(Source):
    """One MediaWiki dump in bzip2."""

    @cached_property
    def bytes(self) -> int:
        """The size of the dump's XML after decompression."""

        def write(to: Path) -> None:
            with bz2.open(self.paths[0]) as file:
                to.write_text(str(file.seek(0, 2)))

        return int(self.made("size", write).read_text())


def generated_dump(text: Corpus) -> Path:
    """Return the path of a MediaWiki dump made from a generated text. Its line breaks are placed as
    in Wikipedia's dumps, which WikiExtractor depends on."""

    def write(to: Path) -> None:
        with bz2.open(to / "dump.xml.bz2", "wt", encoding="utf-8") as file:
            file.write(DUMP_HEAD)
            for number, paragraphs in enumerate(documents(text), 1):
                body = "\n\n".join(marked(words, *MARKUPS) for words in paragraphs)
                file.write(f"<page>\n<title>{number}</title>\n<ns>0</ns>\n<id>{number}</id>\n")
                file.write(f"<revision>\n<text>{body}</text>\n</revision>\n</page>\n")
            file.write("</mediawiki>\n")

    return forms.written_once(text, "dump", write) / "dump.xml.bz2"
