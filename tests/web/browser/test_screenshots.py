"""`make screenshots` draws the pictures that the manual embeds."""

from __future__ import annotations

import re
import struct
from pathlib import Path

import pytest
from code_rules import ROOT
from support import ci_or_full
from web.browser.screenshots import SCENES, WIDTH, Stage, draw

pytestmark = pytest.mark.processes

BYTES_MAX = 200_000
DRAWN = ci_or_full(["count", "crash"], list(SCENES))
"""Only a soak draws all scenes. Their pages have tests of their own."""


def test_exactly_the_embedded_screenshots_are_drawn(tmp_path: Path) -> None:
    draw(tmp_path, DRAWN, quick=True)
    text = "".join(page.read_text() for page in ROOT.glob("docs/**/*.md"))
    embedded = set(re.findall(r"!\[.*?\]\(\S*images/(\S+\.png)\)", text))
    assert {f"{scene}.png" for scene in SCENES} == embedded
    drawn = {f"{scene}.png" for scene in DRAWN}
    for folder, names in ((tmp_path, drawn), (ROOT / "docs/images", embedded)):
        assert {path.name for path in folder.glob("*.png")} == names
        for name in names:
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
