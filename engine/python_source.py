"""The source of a user's Python file, in whichever encoding it was saved."""

from __future__ import annotations

from engine.text_decoding import decode_text, unicode_encoding


def python_source(data: bytes, name: str) -> str:
    """Return the text of the Python file `name`. Raises UsageError unless it is in the encoding
    that it declares, or in UTF-8, UTF-16 or UTF-32."""
    if b"coding" in b"".join(data.split(b"\n", 2)[:2]) and unicode_encoding(data) == "utf-8":
        from importlib.util import decode_source

        try:
            return decode_source(data)
        except SyntaxError, ValueError, LookupError:
            return decode_text(data, name)  # its error has the line
    return decode_text(data, name)


def read_python(path: str) -> str:
    """Return the text of the Python file at `path`. Raises OSError or UsageError."""
    with open(path, "rb") as file:
        return python_source(file.read(), path)
