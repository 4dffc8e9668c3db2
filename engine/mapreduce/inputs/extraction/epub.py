"""The text of e-books."""

from __future__ import annotations

from urllib.parse import unquote

from engine.mapreduce.inputs.extraction.embedded import Embedded
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.web_pages import html_text, svg_text
from engine.mapreduce.inputs.extraction.xml_text import xml_file_text
from engine.mapreduce.inputs.extraction.zipped import Package

_OTHER_READERS = {
    "image/svg+xml": lambda data, option: svg_text(data, option).decode(),
    "text/x-oeb1-document": lambda data, option: html_text(data, option).decode(),
    "application/x-dtbook+xml": xml_file_text,
}
"""The functions that extract the text of an e-book's chapters that are not XHTML, by media type."""


def epub_text(data: bytes, option: str) -> str | PartialText:
    """Return the text of the chapters of an EPUB e-book, in reading order."""
    package = Package(data)
    embedded = Embedded(package, option)
    ciphers = package.attributes("META-INF/encryption.xml", "CipherReference")
    encrypted = {unquote(cipher["URI"]) for cipher in ciphers}  # often only fonts are
    chapters, texts = _chapters(package), []

    def read_other(name: str) -> str:
        return _OTHER_READERS[chapters[name]](package.read(name), option)

    for name, media_type in chapters.items():
        if name in encrypted and not media_type.startswith("image/"):
            raise Refusal("encrypted")
        if "html" in media_type:
            texts.append(html_text(package.read(name), option).decode())
        elif name in encrypted:
            embedded.leave_out(name, "encrypted")
        elif media_type in _OTHER_READERS:
            texts.append(embedded.text_of(name, read_other))
        elif not media_type.startswith("image/"):
            embedded.leave_out(name, "in an unsupported format")
    return embedded.result("\n\n".join(filter(None, texts)))


def _chapters(package: Package) -> dict[str, str]:
    """Return a dict from the file name of each chapter of an e-book to its media type, in reading
    order. The table of contents is left out."""
    roots = package.attributes("META-INF/container.xml", "rootfile")
    if not roots or (root := roots[0]["full-path"]) not in package.names:
        raise Refusal("damaged (it lacks the list of its chapters)")
    items = {item["id"]: item for item in package.attributes(root, "item")}
    chapters = {}
    for reference in package.attributes(root, "itemref"):
        item = items.get(reference["idref"])
        if item and not _is_readable(item):
            item = items.get(item.get("fallback", ""), item)
        if item and "nav" not in item.get("properties", "").split():
            name = package.resolve(root, item.get("href", "").partition("#")[0])
            chapters[name] = item.get("media-type", "")
    return chapters


def _is_readable(item: dict[str, str]) -> bool:
    media_type = item.get("media-type", "")
    return "html" in media_type or media_type in _OTHER_READERS
