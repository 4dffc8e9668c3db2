"""`make screenshots` draws the pictures that the manual embeds."""

from __future__ import annotations

import re
import struct
from pathlib import Path

import pytest
from code_rules import ROOT
from web.browser.screenshots import SCENES, WIDTH, Stage, draw

pytestmark = pytest.mark.processes

BYTES_MAX = 200_000


def test_exactly_the_embedded_screenshots_are_drawn(tmp_path: Path) -> None:
    draw(tmp_path, quick=True)
    text = "".join(page.read_text() for page in ROOT.glob("docs/**/*.md"))
    embedded = set(re.findall(r"!\[.*?\]\(\S*images/(\S+\.png)\)", text))
    for folder in (tmp_path, ROOT / "docs/images"):
        assert {path.name for path in folder.glob("*.png")} == embedded
        for name in embedded:
            data = (folder / name).read_bytes()
            width, height = struct.unpack_from(">II", data, 16)
            assert (width, height > 300, len(data) < BYTES_MAX) == (WIDTH, True, True), name


def test_absolute_path_is_not_drawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def scene(stage: Stage) -> None:
        stage.tab.open(f"data:text/html,<p>Output in {tmp_path}</p>")

    monkeypatch.setitem(SCENES, "planted", (scene, "p"))
    with pytest.raises(AssertionError, match="would show paths"):
        draw(tmp_path, ["planted"])
    assert not list(tmp_path.glob("*.png"))
