"""Declarative shadow roots: the `<template>` elements whose content a browser shows."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

has_root = re.compile(rb"(?i)<template\s[^<>]*?\bshadow(?:rootmode|root|mode)\s*=").search
"""Matches the start tag of a shadow root, also in the spelling of Chrome's saved pages."""
_template = re.compile(rb"(?i)<(/?)template\b[^<>]*+>")


def flattened(page: bytes, parse: Callable[[bytes], Any]) -> bytes:
    """Return a page in which each host holds the content of its shadow root, with the host's own
    children in their slots. `parse` returns the tree of a page."""
    are_roots: list[bool] = []

    def renamed(tag: re.Match[bytes]) -> bytes:
        if tag[1]:
            return b"</shadow-root>" if are_roots and are_roots.pop() else tag[0]
        are_roots.append(bool(has_root(tag[0])))
        return b"<shadow-root>" if are_roots[-1] else tag[0]

    # The parser hides the content of a template, but not that of an unknown element.
    document = parse(_template.sub(renamed, page)).document
    slots: dict[Any, dict[str, Any]] = {}
    for slot in document.query_selector_all("shadow-root slot").values():
        slots.setdefault(slot.closest("shadow-root"), {}).setdefault(slot.getattr("name", ""), slot)
    for root in document.query_selector_all("shadow-root").values():
        _fill_slots(root, slots.get(root, {}))
    return str(document.html).encode()


def _fill_slots(root: Any, slots: dict[str, Any]) -> None:
    """Move the children of a host to the slots of its shadow root, and remove those without one."""
    filled = set()
    for child in root.parent.child_nodes.values():
        is_element = not child.tag.startswith("#")
        if child == root or not (is_element or child.tag == "#text"):
            continue
        name = child.getattr("slot", "") if is_element else ""
        if name not in slots:
            child.remove()
            continue
        if name not in filled:
            filled.add(name)
            slots[name].replace_children()  # its own content is only a fallback
        slots[name].append(child)
