"""`Package`: the parts of a document that is a zip file, within a limit of their size."""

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
"""Limit of the parts of a document that have its text."""


class Package:
    """The parts of a document."""

    def __init__(self, data: bytes) -> None:
        self._zip, self._left = ZipFile(BytesIO(data)), UNPACKED_BYTES_MAX
        self.names = frozenset(self._zip.namelist())

    def charge(self, size: int) -> None:
        """Count unpacked bytes. Raises Refusal, and counts nothing, if they exceed the limit."""
        if size > self._left:
            raise Refusal(f"over the limit of {UNPACKED_BYTES_MAX >> 20} MiB when it is unpacked")
        self._left -= size

    def unpacked_size(self) -> int:
        """Return the size of all parts."""
        return sum(part.file_size for part in self._zip.infolist())

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield the content of a part. Raises Refusal."""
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
        """Return the content of a part. Raises Refusal."""
        return b"".join(self.pieces(name))

    def attributes(self, name: str, element: str) -> list[dict[str, str]]:
        """Return the attributes of the elements with a name in a part, which may be missing."""
        if name not in self.names:
            return []
        root = ElementTree.fromstring(self.read(name))
        return [found.attrib for found in root.iterfind(f".//{{*}}{element}")]

    def relations(self, name: str) -> dict[str, dict[str, str]]:
        """Return the relationships of a part of Office Open XML by their IDs; "" is the package.

        Each `Target` is the name of a part, or the address of a file outside.
        """
        folder, base = posixpath.split(name)
        found = self.attributes(posixpath.join(folder, "_rels", f"{base}.rels"), "Relationship")
        for relation in found:
            if relation.get("TargetMode") != "External":
                relation["Target"] = self.resolve(name, relation.get("Target", ""))
        return {relation.get("Id", ""): relation for relation in found}

    def resolve(self, name: str, address: str) -> str:
        """Return the name of the part that an address in the part `name` stands for."""
        path = posixpath.normpath(posixpath.join("/", posixpath.dirname(name), address))[1:]
        return path if path in self.names else unquote(path)


def targets(relations: dict[str, dict[str, str]], kind: str) -> list[str]:
    """Return the parts to which the relationships of one type lead, such as "styles"."""
    inside = (one for one in relations.values() if one.get("TargetMode") != "External")
    return [one["Target"] for one in inside if one.get("Type", "").endswith(f"/{kind}")]
