"""The text of a Jupyter notebook: the sources of its cells, without their outputs."""

from __future__ import annotations

import json

from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.kinds import Refusal
from engine.mapreduce.inputs.extraction.markdown import markdown_text


def notebook_text(data: bytes, option: str) -> bytes:
    """Return the rendered text of the Markdown cells, and the other cells as they stand."""
    notebook, texts = json.loads(charsets.to_utf8(data, option)), []
    if "cells" not in notebook:
        raise Refusal("no notebook of today's format; save it again with Jupyter")
    for cell in notebook["cells"]:
        source = "".join(cell["source"]).encode("utf-8", "replace")
        texts.append(markdown_text(source, "") if cell["cell_type"] == "markdown" else source)
    return b"\n\n".join(texts)
