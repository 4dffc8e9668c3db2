"""The text of OpenDocument."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

from engine.mapreduce.inputs.extraction.embedded import Embedded
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.styles import Styles
from engine.mapreduce.inputs.extraction.xml_walker import Vocabulary, Walker, attribute, names
from engine.mapreduce.inputs.extraction.zipped import Package

_PARAGRAPHS = names("text:p text:h")
_STYLED = _PARAGRAPHS | {"text:span"}
_ODT = Vocabulary(
    _PARAGRAPHS,
    names("""
        office:annotation office:binary-data office:master-styles office:meta office:settings
        office:scripts text:script text:tracked-changes text:note-citation text:ruby-text
        text:number svg:title svg:desc math:math
    """),
    {"text:s": " ", "text:tab": " ", "text:line-break": "\n"},
    is_office=True,
)
_raised = re.compile(r"super|0*[1-9]")
"""Matches the values of the style attribute `text-position` that mean superscript."""


class _ContentWalker(Walker):
    """Reads one XML file of an OpenDocument text. It records the styles that the file defines, and
    collects the text that no style or field hides."""

    def __init__(
        self,
        styles: Styles,
        read_object: Callable[[str], str] | None = None,
        encoding: str | None = None,
    ) -> None:
        """Create a walker. `read_object` returns the text of the embedded object at an address."""
        super().__init__(_ODT, encoding)
        self._styles, self._read_object = styles, read_object
        self._defined: dict[str, bool] = {}
        """Properties of the style that is being read."""
        self._is_hidden = [False]
        """Stack with a flag for each open paragraph and span: True if its style hides the text."""
        self._outer_parts: list[list[str]] = []
        """Stack with the text that was collected before each open paragraph. A paragraph's own text
        is kept apart until it ends, because a field inside it may still hide it."""
        self._hidden_paragraph = 0
        """Nesting depth of the open paragraph that a `hidden-paragraph` field hides, or 0 if there
        is none."""

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        if name in _STYLED:
            return self._enter_styled(name, attributes)
        if name in ("style:style", "style:text-properties"):
            self._read_style(name, attributes)
        elif name == "text:hidden-paragraph":
            if attribute(attributes, "is-hidden") == "true" and not self._hidden_paragraph:
                self._hidden_paragraph = len(self._outer_parts)
        elif self._is_left_out(name, attributes):
            return None
        elif name in ("draw:object", "draw:object-ole"):
            if self._read_object and (address := attribute(attributes, "href")):
                self.insert(self._read_object(address))
        elif name == "draw:frame" and attribute(attributes, "anchor-type") == "as-char":
            self.parts.append(GAP)
        return super().enter(name, attributes)

    def _is_left_out(self, name: str, attributes: dict[str, str]) -> bool:
        if name in ("text:section", "text:hidden-text"):
            # `is-hidden` is the last result of a condition.
            is_never_shown = attribute(attributes, "display") == "none"
            return is_never_shown or attribute(attributes, "is-hidden") == "true"
        is_chart_data = name == "table:table" and self.open[-1][0] == "chart:chart"
        return is_chart_data or (name == "text:note" and self._is_hidden[-1])

    def _read_style(self, name: str, attributes: dict[str, str]) -> None:
        if name == "style:style":
            family, self._defined = attribute(attributes, "family"), {}
            own, parent = attribute(attributes, "name"), attribute(attributes, "parent-style-name")
            self._styles.define(f"{family} {own}", f"{family} {parent}", self._defined)
        elif self.open[-1][0] == "style:style":
            if display := attribute(attributes, "display"):
                self._defined["hidden"] = display == "none"
            if position := attribute(attributes, "text-position"):
                self._defined["raised"] = bool(_raised.match(position))

    def _enter_styled(self, name: str, attributes: dict[str, str]) -> str | None:
        family = "text" if name == "text:span" else "paragraph"
        style = self._styles.properties(f"{family} {attribute(attributes, 'style-name')}")
        self._is_hidden.append(style.get("hidden", name == "text:span" and self._is_hidden[-1]))
        if name != "text:span":
            self._outer_parts.append(self.parts)
            self.parts = []
        elif style.get("raised"):
            self.parts.append(RAISED)
            return RAISED_END
        return super().enter(name, attributes)

    def leave(self, name: str) -> None:
        if name in _STYLED:
            self._is_hidden.pop()
        if name in _PARAGRAPHS:
            text = "".join(self.parts)
            if self._hidden_paragraph == len(self._outer_parts):
                text, self._hidden_paragraph = "", 0
            self.parts = self._outer_parts.pop()
            self.parts.append(text)

    def write(self, text: str) -> None:
        # Outside of paragraphs there are only templates, as for dates and indexes.
        if self._outer_parts and not self._is_hidden[-1]:
            self.parts.append(text)


def flat_walker() -> Walker:
    """Return a walker for OpenDocument that is a single XML file in UTF-8, such as `.fodt`."""
    return _ContentWalker(Styles(), encoding="utf-8")


def _object_text(package: Package, embedded: Embedded, address: str) -> str:
    name = package.resolve("", address)
    if (content := f"{name}/content.xml") in package.names:
        return embedded.text_of(content, lambda part: flat_walker().read(package.pieces(part)))
    if name in package.names:
        return embedded.text_of(name)
    embedded.leave_out(address, "missing, or a link to another file")
    return ""


def odt_text(data: bytes, option: str, outer: Embedded | None = None) -> str | PartialText:
    """Return the text of an OpenDocument file. Each footnote appears where it is referenced."""
    package = Package(data)
    is_encrypted = package.attributes("META-INF/manifest.xml", "encryption-data")
    if is_encrypted or "encrypted-package" in package.names:
        raise Refusal("encrypted")
    styles, embedded = Styles(), Embedded(package, option, outer)
    if "styles.xml" in package.names:
        with embedded.optional("styles.xml"):
            _ContentWalker(styles).read(package.pieces("styles.xml"))
    walker = _ContentWalker(styles, partial(_object_text, package, embedded))
    return embedded.result(walker.read(package.pieces("content.xml")))
