"""Names the elements of office documents by their namespaces, whatever prefixes a file uses."""

from __future__ import annotations

from functools import lru_cache

_OFFICE_OPEN = {
    "wordprocessingml/{}main": "w",
    "presentationml/{}main": "p",
    "drawingml/{}main": "a",
    "drawingml/{}chart": "c",
    "drawingml/{}diagram": "dgm",
    "drawingml/{}wordprocessingDrawing": "wp",
    "officeDocument/{}math": "m",
}
_TRANSITIONAL, _STRICT = "http://schemas.openxmlformats.org/", "http://purl.oclc.org/ooxml/"
_OPEN_DOCUMENT = "urn:oasis:names:tc:opendocument:xmlns:{}:1.0"
PREFIXES = {
    **{_TRANSITIONAL + path.format("2006/"): prefix for path, prefix in _OFFICE_OPEN.items()},
    **{_STRICT + path.format(""): prefix for path, prefix in _OFFICE_OPEN.items()},
    _TRANSITIONAL + "markup-compatibility/2006": "mc",
    "http://schemas.microsoft.com/office/drawing/2014/chartex": "cx",
    "urn:schemas-microsoft-com:office:office": "o",
    "urn:schemas-microsoft-com:vml": "v",
    **{_OPEN_DOCUMENT.format(name): name for name in ("office", "text", "style", "table", "chart")},
    _OPEN_DOCUMENT.format("drawing"): "draw",
    _OPEN_DOCUMENT.format("svg-compatible"): "svg",
    "http://www.w3.org/1998/Math/MathML": "math",
}
"""The usual prefix of each namespace that matters for the text."""


@lru_cache(4096)
def usual_name(tag: str) -> str:
    """Return the name of an element with the usual prefix of its namespace, such as "w:p", or with
    none if the namespace is unknown. `tag` is "{namespace}name"; expat omits the first brace."""
    namespace, _, name = tag.removeprefix("{").rpartition("}")
    return f"{PREFIXES[namespace]}:{name}" if namespace in PREFIXES else name
