"""`Package`: reads the files inside a zip-based document, such as docx or EPUB, up to a limit of
their unpacked size."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from io import BytesIO
from urllib.parse import unquote
from xml.etree import ElementTree
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES
from engine.mapreduce.inputs.extraction.kinds import Refusal

UNPACKED_BYTES_MAX = 256 << 20
"""Limit of the total unpacked size of the files that are read from one document. It protects
against zip bombs."""


class Package:
    """A document that is stored as a zip file, such as docx or EPUB. The files inside it are called
    its *parts*."""

    def __init__(self, data: bytes) -> None:
        self._zip, self._left = ZipFile(BytesIO(data)), UNPACKED_BYTES_MAX
        self.names = frozenset(self._zip.namelist())
        self._by_lower_name = {name.lower(): name for name in self.names}

    def charge(self, size: int) -> None:
        """Count `size` unpacked bytes towards the document's limit. Raises Refusal, without
        counting them, if they would exceed it."""
        if size > self._left:
            raise Refusal(f"over the limit of {UNPACKED_BYTES_MAX >> 20} MiB when it is unpacked")
        self._left -= size

    def unpacked_size(self) -> int:
        """Return the total unpacked size of all files in the document."""
        return sum(part.file_size for part in self._zip.infolist())

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield the unpacked content of the file `name` inside the document. Raises Refusal if it
        is missing, encrypted or too large."""
        if name not in self.names:
            raise Refusal(f"damaged (it lacks its part {name:.100})")
        part = self._zip.getinfo(name)
        if part.flag_bits & 1:
            raise Refusal("encrypted")
        if part.compress_type not in (ZIP_STORED, ZIP_DEFLATED):  # which the formats prescribe
            raise Refusal("compressed with an unusual method")
        self.charge(part.file_size)
        with self._zip.open(part) as file:
            while piece := file.read(PIECE_BYTES):
                yield piece

    def read(self, name: str) -> bytes:
        """Return the unpacked content of the file `name` inside the document. Raises Refusal if it
        is missing, encrypted or too large."""
        return b"".join(self.pieces(name))

    def attributes(self, name: str, element: str) -> list[dict[str, str]]:
        """Parse the XML file `name` inside the document, and return the attributes of each
        `element` in it. The list is empty if there is no such file."""
        if name not in self.names:
            return []
        root = ElementTree.fromstring(self.read(name))
        return [found.attrib for found in root.iterfind(f".//{{*}}{element}")]

    def relations(self, name: str) -> dict[str, dict[str, str]]:
        """Return the relationships (links to other files) of the file `name` in an Office Open XML
        document, by their IDs. The name "" gives those of the document as a whole.

        The `Target` of each is resolved to the name of a file in the document, unless it is
        external.
        """
        folder, base = posixpath.split(name)
        part = self.resolve("", posixpath.join(folder, "_rels", f"{base}.rels"))
        found = self.attributes(part, "Relationship")
        for relation in found:
            if relation.get("TargetMode") != "External":
                relation["Target"] = self.resolve(name, relation.get("Target", ""))
        return {relation.get("Id", ""): relation for relation in found}

    def resolve(self, name: str, address: str) -> str:
        """Resolve `address`, a relative link in the file `name`, and return the name of the file in
        the document to which it points."""
        path = posixpath.normpath(posixpath.join("/", posixpath.dirname(name), address))[1:]
        if path in self.names:
            return path
        return self._by_lower_name.get(unquote(path).lower(), unquote(path))

    def main_part(self, default: str) -> str:
        """Return the name of the main file of an Office Open XML document."""
        return next(iter(targets(self.relations(""), "officeDocument")), default)


def targets(relations: dict[str, dict[str, str]], kind: str) -> list[str]:
    """Return the names of the files inside a document to which its relationships of one type, such
    as "styles", point."""
    inside = (one for one in relations.values() if one.get("TargetMode") != "External")
    return [one["Target"] for one in inside if one.get("Type", "").endswith(f"/{kind}")]
