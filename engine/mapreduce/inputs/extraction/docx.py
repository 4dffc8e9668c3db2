"""The text of Word documents."""

from __future__ import annotations

from functools import partial

from engine.mapreduce.inputs.extraction.embedded import Embedded
from engine.mapreduce.inputs.extraction.kinds import PartialText
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.pptx import drawing_text
from engine.mapreduce.inputs.extraction.styles import Styles
from engine.mapreduce.inputs.extraction.xml_walker import (
    BLOCK,
    Vocabulary,
    Walker,
    attribute,
    names,
)
from engine.mapreduce.inputs.extraction.zipped import Package, targets

_WORD = Vocabulary(
    names("p"),
    # A text box has a second form as a fallback, and a changed format has its earlier one.
    names("del moveFrom Fallback rt tabs rPrChange pPrChange"),
    {"tab": " ", "ptab": " ", "br": "\n", "cr": "\n", "noBreakHyphen": "-"},
    with_text=names("t"),
)
_FORMATS = names("vanish vertAlign framePr")
"""Elements that make text hidden, superscript or a drop cap."""
_DRAWINGS = {"relIds": "dm", "chart": "id"}
"""The XML elements that insert a diagram or a chart, each with the attribute that refers to the
file with its content."""
_DOCUMENTS = names("altChunk subDoc OLEObject objectEmbed objectLink")
_WITHOUT_WORDS = ("Equation.", "PBrush", "Paint.")
"""Prefixes of the `ProgID` of embedded objects that are skipped, because they are formulas or
pictures."""
_NOTES = ("word/footnotes.xml", "word/endnotes.xml")
_OFF = ("0", "false", "off")


def _is_on(name: str, attributes: dict[str, str]) -> bool:
    """Return whether a `vanish`, `vertAlign` or `framePr` element makes text hidden, superscript or
    a drop cap. With other attributes, the same element switches that format off."""
    if name == "framePr":
        return attribute(attributes, "dropCap") in ("drop", "margin")
    value = attribute(attributes, "val")
    return value == "superscript" if name == "vertAlign" else value not in _OFF


class _StyleReader(Walker):
    """Reads the named styles of a Word document from their XML file, and finds the default style of
    its paragraphs."""

    def __init__(self) -> None:
        super().__init__(_WORD._replace(skipped=_WORD.skipped | {"docDefaults", "latentStyles"}))
        self.styles, self.default = Styles(), ""
        self._name, self._formats = "", dict[str, bool]()

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        if name == "style":
            self._name, self._formats = attribute(attributes, "styleId"), {}
            self.styles.define(self._name, "", self._formats)
            is_default = attribute(attributes, "default", "0") not in _OFF
            if is_default and attribute(attributes, "type") == "paragraph":
                self.default = self._name
        elif name == "basedOn":
            self.styles.define(self._name, attribute(attributes, "val"), self._formats)
        elif name in _FORMATS:
            self._formats[name] = _is_on(name, attributes)
        return ""


class _Document:
    """The data of a Word document that is needed for both its body and its footnotes: the zip file,
    the styles and the relationships."""

    def __init__(self, package: Package, main: str, embedded: Embedded) -> None:
        self.package, self.embedded = package, embedded
        self.hidden_notes: set[tuple[str, str]] = set()
        """The footnotes and endnotes that are left out because their reference is in hidden text,
        as ("footnote" or "endnote", ID)."""
        self.parts = [main, *(name for name in _NOTES if name in package.names)]
        self.relations: dict[str, dict[str, dict[str, str]]] = {part: {} for part in self.parts}
        for part in self.parts:
            with embedded.optional(f"{part}.rels"):
                self.relations[part] = package.relations(part)
        reader = _StyleReader()
        styles = next(iter(targets(self.relations[main], "styles")), "word/styles.xml")
        if styles in package.names:
            with embedded.optional(styles):
                reader.read(package.pieces(styles))
        self.styles, self.default_style = reader.styles, reader.default


class _Paragraph:
    """The formatting of the paragraph that is being parsed, and of its current run (Word's term for
    a span of text)."""

    def __init__(self, by_style: dict[str, bool]) -> None:
        self.by_style = by_style
        self.by_run_style: dict[str, bool] = {}
        self.of_run: dict[str, bool] = {}
        self.is_drop_cap = by_style.get("framePr", False)

    def is_hidden(self) -> bool:
        """Return whether the current run of text is hidden. If both the paragraph's style and the
        run's style set `vanish`, they cancel each other."""
        by_styles = self.by_style.get("vanish", False) != self.by_run_style.get("vanish", False)
        return self.of_run.get("vanish", by_styles)

    def is_raised(self) -> bool:
        """Return whether the run is superscript."""
        return self.of_run.get("vertAlign", self.by_run_style.get("vertAlign", False))


class _PartWalker(Walker):
    """Collects the visible text of one XML file of a Word document: the body, the footnotes or the
    endnotes."""

    def __init__(self, document: _Document, part: str) -> None:
        super().__init__(_WORD)
        self._document, self._relations = document, document.relations[part]
        self._paragraphs = [_Paragraph({})]
        """Stack of the paragraphs that are being parsed. They nest if a paragraph contains a text
        box."""
        self._follows_drop_cap = self._is_custom_mark = False

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        paragraph, parent = self._paragraphs[-1], self.open[-1][0]
        if parent in ("rPr", "pPr"):
            self._set_format(paragraph, name, attributes)
        elif name == "r":
            paragraph.of_run, paragraph.by_run_style = {}, {}
        elif name == "p":
            self._paragraphs.append(_Paragraph(self._style(self._document.default_style)))
            self.parts.append("" if self._follows_drop_cap else BLOCK)
            self._follows_drop_cap = False
        elif name in ("rPr", "pPr"):
            return ""
        elif parent == "r" and paragraph.is_hidden():
            if name in ("footnoteReference", "endnoteReference"):
                note = (name.removesuffix("Reference"), attribute(attributes, "id"))
                self._document.hidden_notes.add(note)
            return None
        elif name == "t":
            return self._enter_text(paragraph)
        else:
            return self._enter_other(name, attributes)
        return ""

    def leave(self, name: str) -> None:
        if name == "p":
            self._follows_drop_cap = self._paragraphs.pop().is_drop_cap
            self.parts.append("" if self._follows_drop_cap else BLOCK)

    def _style(self, name: str) -> dict[str, bool]:
        return self._document.styles.properties(name)

    def _set_format(self, paragraph: _Paragraph, name: str, attributes: dict[str, str]) -> None:
        if name == "pStyle":
            paragraph.by_style = self._style(attribute(attributes, "val"))
            paragraph.is_drop_cap = paragraph.by_style.get("framePr", False)
        elif name == "rStyle":
            paragraph.by_run_style = self._style(attribute(attributes, "val"))
        elif name == "framePr":
            paragraph.is_drop_cap = _is_on(name, attributes)
        elif name in _FORMATS:
            paragraph.of_run[name] = _is_on(name, attributes)

    def _enter_text(self, paragraph: _Paragraph) -> str:
        if self._is_custom_mark:
            self._is_custom_mark = False
            self.parts.append(GAP)
            return GAP
        if paragraph.is_raised():
            self.parts.append(RAISED)
            return RAISED_END
        return ""

    def _enter_other(self, name: str, attributes: dict[str, str]) -> str | None:
        if name in ("footnoteReference", "endnoteReference"):
            self.parts.append(GAP)
            self._is_custom_mark = attribute(attributes, "customMarkFollows", "0") not in _OFF
        elif name in ("footnote", "endnote"):
            if (name, attribute(attributes, "id")) in self._document.hidden_notes:
                return None
        elif name in _DRAWINGS or name in _DOCUMENTS:
            self._insert_part(name, attributes)
        return super().enter(name, attributes)

    def _insert_part(self, name: str, attributes: dict[str, str]) -> None:
        key = attribute(attributes, _DRAWINGS.get(name, "id"))
        program = attribute(attributes, "ProgID") or attribute(attributes, "progId")
        if not key or program.startswith(_WITHOUT_WORDS):
            return
        embedded, relation = self._document.embedded, self._relations.get(key)
        if relation is None:
            embedded.leave_out(key, "missing")
        elif relation.get("TargetMode") == "External":
            embedded.leave_out(relation.get("Target", key), "a link to another file")
        else:
            read = partial(drawing_text, self._document.package) if name in _DRAWINGS else None
            self.insert(embedded.text_of(relation["Target"], read))


def docx_text(data: bytes, option: str, outer: Embedded | None = None) -> str | PartialText:
    """Return the text of a Word document: its body, followed by its footnotes and endnotes."""
    package = Package(data)
    main = next(iter(targets(package.relations(""), "officeDocument")), "word/document.xml")
    document = _Document(package, main, Embedded(package, option, outer))
    texts = [_PartWalker(document, part).read(package.pieces(part)) for part in document.parts]
    return document.embedded.result("\n\n".join(filter(None, texts)))
