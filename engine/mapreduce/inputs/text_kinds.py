"""Recognises text that is HTML."""

from __future__ import annotations

import re

_HEAD_BYTES = 16 << 10
_tag = re.compile(rb"</?[A-Za-z][\w:.-]*+(?:\s[^<>]*+)?/?>")
_html_tag = re.compile(rb"(?i)</(?:p|div|span|a|td|li|h[1-6]|body)>")


def has_many_html_tags(text: bytes) -> bool:
    """Return whether HTML tags make up at least a tenth of the beginning of a text."""
    return _has_many_tags(head := text[:_HEAD_BYTES]) and bool(_html_tag.search(head))


def _has_many_tags(head: bytes) -> bool:
    return head.count(b"</") > 1 and sum(map(len, _tag.findall(head))) >= max(1, len(head) // 10)
