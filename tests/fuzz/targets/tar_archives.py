"""Tar archives: entries are the same in bundles as one by one, and for the seeds as in `tarfile`.

The checksums of the headers are corrected first, since mutations would get no further otherwise.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterator

from engine.kernels.tar_headers import whole_entries
from engine.mapreduce.inputs.decoding.archives import BUNDLE, TarArchive
from engine.mapreduce.inputs.decoding.source import DamagedInput, Source
from engine.mapreduce.inputs.file_types import UnreadableFile
from targets import cut

KERNELS = ("tar_headers",)
ROUNDS = 300
TOKENS = (b"x", b"L", b"K", b"S", b"\x80", b"77777777777", b"10 size=1\n", b"9 path=\n", bytes(512))


def seeds() -> Iterator[bytes]:
    for form in (tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        file, long = io.BytesIO(), "d" * 90 + "/" + "é" * 20
        with tarfile.open(fileobj=file, mode="w", format=form) as archive:
            for name, kind in (("a", b"0"), (long, b"0"), ("d", b"5"), ("h", b"1"), ("s", b"2")):
                info = tarfile.TarInfo(name)
                info.type, info.size = kind, 3 * (kind == b"0")
                info.linkname = ("a" if form == tarfile.USTAR_FORMAT else long) * (kind in b"12")
                archive.addfile(info, io.BytesIO(b"one"))
        data = file.getvalue()
        yield data[: data.rindex(b"ustar") - 257 + 3 * 512]  # without most of the padding


def with_checksums(data: bytes) -> bytes:
    blocks = [data[at : at + 512] for at in range(0, len(data), 512)]
    for number, block in enumerate(blocks):
        if block[257:262] == b"ustar":
            total = sum(block[:148]) + 8 * ord(" ") + sum(block[156:])
            blocks[number] = block[:148] + b"%06o\0 " % total + block[156:]
    return b"".join(blocks)


def entries_of(data: bytes, bundle_bytes: int) -> list[tuple[str, str, str, bytes]] | None:
    archive, found = TarArchive("a", Source(b"", iter(cut(data) if data else []))), []
    archive.bundle_bytes = bundle_bytes
    try:
        for *entry, source in archive.entries():
            part = b"".join(source)
            if entry[0] != BUNDLE:
                found.append((*entry, part))
                continue
            inside = [one for one in whole_entries(part, len(part)) if one[0]]
            found += [(*one[:3], part[one[3] : one[3] + one[4]]) for one in inside]
            assert len(inside) == sum(map(len, archive.bundled))
    except DamagedInput, UnreadableFile:
        return None
    return found


def check(data: bytes) -> None:
    whole_entries(data, len(data))
    found = entries_of(fixed := with_checksums(data), 0)
    assert entries_of(fixed, 4096) == found
    if data in SEEDS:  # `tarfile` has its own opinions of damage
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            expected = [(one.name, one.linkname, one.size) for one in archive]
        assert [(name.rstrip("/"), link, len(text)) for _, name, link, text in found] == expected


SEEDS = frozenset(seeds())
