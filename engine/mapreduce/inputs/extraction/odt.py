"""The text of OpenDocument."""

from __future__ import annotations

import re

from engine.mapreduce.inputs.extraction.embedded import Embedded
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.note_marks import RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.styles import Styles
from engine.mapreduce.inputs.extraction.xml_walker import Vocabulary, Walker, attribute, names
from engine.mapreduce.inputs.extraction.zipped import Package

_ODT = Vocabulary(
    names("p h"),
    names("annotation tracked-changes note-citation ruby-text binary-data title desc scripts")
    | names("table-of-content-source number master-styles"),
    {"s": " ", "tab": " ", "line-break": "\n"},
)
_OBJECT = _ODT._replace(skipped=_ODT.skipped - {"title"} | {"math"})
"""The rules for the XML elements of an embedded object. Unlike in the main text, `title` is kept,
because a chart displays it, and formulas (`math`) are skipped."""
_raised = re.compile(r"super|0*[1-9]")
"""Matches the values of the style attribute `text-position` that mean superscript."""


class _ContentWalker(Walker):
    """Reads one XML file of an OpenDocument text. It records the styles that the file defines, and
    collects the text that no style or field hides."""

    def __init__(
        self, vocabulary: Vocabulary, styles: Styles, package: Package, embedded: Embedded | None
    ) -> None:
        """Create a walker. If `embedded` is None, embedded objects such as charts are skipped."""
        super().__init__(vocabulary)
        self._styles, self._package, self._embedded = styles, package, embedded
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
        if name in ("p", "h", "span"):
            return self._enter_styled(name, attributes)
        if name in ("style", "text-properties"):
            self._read_style(name, attributes)
        elif name == "hidden-paragraph":
            if attribute(attributes, "is-hidden") == "true" and not self._hidden_paragraph:
                self._hidden_paragraph = len(self._outer_parts)
        elif self._is_left_out(name, attributes):
            return None
        elif name in ("object", "object-ole"):
            self._insert_object(attribute(attributes, "href"))
        return super().enter(name, attributes)

    def _is_left_out(self, name: str, attributes: dict[str, str]) -> bool:
        if name in ("section", "hidden-text"):  # `is-hidden` is the last result of a condition
            is_never_shown = attribute(attributes, "display") == "none"
            return is_never_shown or attribute(attributes, "is-hidden") == "true"
        is_chart_data = name == "table" and self.open[-1][0] == "chart"
        return is_chart_data or (name == "note" and self._is_hidden[-1])

    def _read_style(self, name: str, attributes: dict[str, str]) -> None:
        if name == "style":
            family, self._defined = attribute(attributes, "family"), {}
            own, parent = attribute(attributes, "name"), attribute(attributes, "parent-style-name")
            self._styles.define(f"{family} {own}", f"{family} {parent}", self._defined)
        elif self.open[-1][0] == "style":
            if display := attribute(attributes, "display"):
                self._defined["hidden"] = display == "none"
            if position := attribute(attributes, "text-position"):
                self._defined["raised"] = bool(_raised.match(position))

    def _enter_styled(self, name: str, attributes: dict[str, str]) -> str | None:
        family = "text" if name == "span" else "paragraph"
        style = self._styles.properties(f"{family} {attribute(attributes, 'style-name')}")
        self._is_hidden.append(style.get("hidden", name == "span" and self._is_hidden[-1]))
        if name != "span":
            self._outer_parts.append(self.parts)
            self.parts = []
        elif style.get("raised"):
            self.parts.append(RAISED)
            return RAISED_END
        return super().enter(name, attributes)

    def leave(self, name: str) -> None:
        if name in ("p", "h", "span"):
            self._is_hidden.pop()
        if name in ("p", "h"):
            text = "".join(self.parts)
            if self._hidden_paragraph == len(self._outer_parts):
                text, self._hidden_paragraph = "", 0
            self.parts = self._outer_parts.pop()
            self.parts.append(text)

    def write(self, text: str) -> None:
        if not self._is_hidden[-1]:
            self.parts.append(text)

    def _insert_object(self, address: str) -> None:
        if not (address and self._embedded):
            return
        name = self._package.resolve("", address)
        if (content := f"{name}/content.xml") in self._package.names:
            self.insert(self._embedded.text_of(content, self._object_text))
        elif name in self._package.names:
            self.insert(self._embedded.text_of(name))
        else:
            self._embedded.leave_out(address, "missing, or a link to another file")

    def _object_text(self, name: str) -> str:
        walker = _ContentWalker(_OBJECT, Styles(), self._package, None)
        return walker.read(self._package.pieces(name))


def odt_text(data: bytes, option: str, outer: Embedded | None = None) -> str | PartialText:
    """Return the text of an OpenDocument file. Each footnote appears where it is referenced."""
    package = Package(data)
    is_encrypted = package.attributes("META-INF/manifest.xml", "encryption-data")
    if is_encrypted or "encrypted-package" in package.names:
        raise Refusal("encrypted")
    styles, embedded = Styles(), Embedded(package, option, outer)
    if "styles.xml" in package.names:
        with embedded.optional("styles.xml"):
            _ContentWalker(_ODT, styles, package, None).read(package.pieces("styles.xml"))
    walker = _ContentWalker(_ODT, styles, package, embedded)
    return embedded.result(walker.read(package.pieces("content.xml")))
