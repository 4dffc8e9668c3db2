"""Extracts the text of all files in a folder by calling the extraction library directly, in one
process.

usage: library_calls.py FORMAT FOLDER
"""

import sys
from pathlib import Path


def html(paths: list[Path]) -> int:
    from resiliparse.extract.html2text import extract_plain_text

    return sum(len(extract_plain_text(path.read_text("utf-8"))) for path in paths)


def warc(paths: list[Path]) -> int:
    from fastwarc.warc import ArchiveIterator, WarcRecordType
    from resiliparse.extract.html2text import extract_plain_text

    size = 0
    for path in paths:
        with path.open("rb") as file:
            for record in ArchiveIterator(file, WarcRecordType.response):
                size += len(extract_plain_text(record.reader.read().decode()))
    return size


def pdf(paths: list[Path]) -> int:
    from pypdfium2 import PdfDocument

    pages = (page for path in paths for page in PdfDocument(path))
    return sum(len(page.get_textpage().get_text_range()) for page in pages)


def chinese(paths: list[Path]) -> int:
    from icu4py.breakers import WordBreaker

    count = 0
    for path in paths:
        with path.open(encoding="utf-8") as file:
            while lines := file.readlines(1 << 16):
                count += len(list(WordBreaker("".join(lines), "")))
    return count


if __name__ == "__main__":
    calls = {call.__name__: call for call in (html, warc, pdf, chinese)}
    print(calls[sys.argv[1]](sorted(Path(sys.argv[2]).iterdir())))
