"""The text of Word documents."""

from __future__ import annotations

from functools import partial
from string import ascii_letters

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
    names("w:p a:p"),
    # A text box has a second form as a fallback, and a changed format has its earlier one.
    names("w:del w:moveFrom mc:Fallback w:rt w:tabs w:rPrChange w:pPrChange"),
    {"w:tab": " ", "w:ptab": " ", "w:br": "\n", "a:br": "\n", "w:cr": "\n", "w:noBreakHyphen": "-"}
    | dict.fromkeys(("m:oMath", "w:object", "wp:inline"), GAP),
    with_text=names("w:t a:t"),
    is_office=True,
)
_FORMATS = names("w:vanish w:vertAlign w:framePr")
"""Elements that make text hidden, superscript or a drop cap."""
_DRAWINGS = {"dgm:relIds": "dm", "c:chart": "id", "cx:chart": "id"}
"""The XML elements that insert a diagram or a chart, each with the attribute that refers to the
file with its content."""
_DOCUMENTS = names("w:altChunk w:subDoc o:OLEObject w:objectEmbed w:objectLink")
_SYMBOL_LETTERS = {
    f"{ord(latin):X}": greek
    for latin, greek in zip(
        ascii_letters, "αβχδεφγηιϕκλμνοπθρστυϖωξψζΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ", strict=True
    )
}
"""The letters of the font Symbol, by their hexadecimal codes."""
_OFF = ("0", "false", "off")


def _is_on(name: str, attributes: dict[str, str]) -> bool:
    """Return whether a `vanish`, `vertAlign` or `framePr` element makes text hidden, superscript or
    a drop cap. With other attributes, the same element switches that format off."""
    if name == "w:framePr":
        return attribute(attributes, "dropCap") in ("drop", "margin")
    value = attribute(attributes, "val")
    return value == "superscript" if name == "w:vertAlign" else value not in _OFF


class _StyleReader(Walker):
    """Reads the named styles of a Word document from their XML file, and finds the default style of
    its paragraphs."""

    def __init__(self) -> None:
        super().__init__(
            _WORD._replace(skipped=_WORD.skipped | {"w:docDefaults", "w:latentStyles"})
        )
        self.styles, self.default = Styles(), ""
        self._name, self._formats = "", dict[str, bool]()

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        if name == "w:style":
            self._name, self._formats = attribute(attributes, "styleId"), {}
            self.styles.define(self._name, "", self._formats)
            is_default = attribute(attributes, "default", "0") not in _OFF
            if is_default and attribute(attributes, "type") == "paragraph":
                self.default = self._name
        elif name == "w:basedOn":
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
        as ("w:footnote" or "w:endnote", ID)."""
        self.relations = {main: self._read_relations(main)}
        """The relationships of each file with text, in the order of reading."""
        for kind in ("footnotes", "endnotes"):
            for part in targets(self.relations[main], kind):
                self.relations[part] = self._read_relations(part)
        reader = _StyleReader()
        for styles in targets(self.relations[main], "styles"):
            if styles in package.names:
                with embedded.optional(styles):
                    reader.read(package.pieces(styles))
        self.styles, self.default_style = reader.styles, reader.default

    def _read_relations(self, part: str) -> dict[str, dict[str, str]]:
        with self.embedded.optional(f"{part}.rels"):
            return self.package.relations(part)
        return {}


class _Paragraph:
    """The formatting of the paragraph that is being parsed, and of its current run (Word's term for
    a span of text)."""

    def __init__(self, by_style: dict[str, bool]) -> None:
        self.by_style = by_style
        self.by_run_style: dict[str, bool] = {}
        self.of_run: dict[str, bool] = {}
        self.is_drop_cap = by_style.get("w:framePr", False)

    def is_hidden(self) -> bool:
        """Return whether the current run of text is hidden. If both the paragraph's style and the
        run's style set `vanish`, they cancel each other."""
        by_styles = self.by_style.get("w:vanish", False) != self.by_run_style.get("w:vanish", False)
        return self.of_run.get("w:vanish", by_styles)

    def is_raised(self) -> bool:
        """Return whether the run is superscript."""
        return self.of_run.get("w:vertAlign", self.by_run_style.get("w:vertAlign", False))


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
        if parent in ("w:rPr", "w:pPr"):
            self._set_format(paragraph, name, attributes)
        elif name == "w:r":
            paragraph.of_run, paragraph.by_run_style = {}, {}
        elif name == "w:p":
            self._paragraphs.append(_Paragraph(self._style(self._document.default_style)))
            self.parts.append("" if self._follows_drop_cap else BLOCK)
            self._follows_drop_cap = False
        elif name in ("w:rPr", "w:pPr"):
            return ""
        elif parent == "w:r" and paragraph.is_hidden():
            if name in ("w:footnoteReference", "w:endnoteReference"):
                note = (name.removesuffix("Reference"), attribute(attributes, "id"))
                self._document.hidden_notes.add(note)
            return None
        elif name == "w:t":
            return self._enter_text(paragraph)
        else:
            return self._enter_other(name, attributes)
        return ""

    def leave(self, name: str) -> None:
        if name == "w:p":
            self._follows_drop_cap = self._paragraphs.pop().is_drop_cap
            self.parts.append("" if self._follows_drop_cap else BLOCK)

    def _style(self, name: str) -> dict[str, bool]:
        return self._document.styles.properties(name)

    def _set_format(self, paragraph: _Paragraph, name: str, attributes: dict[str, str]) -> None:
        if name == "w:pStyle":
            paragraph.by_style = self._style(attribute(attributes, "val"))
            paragraph.is_drop_cap = paragraph.by_style.get("w:framePr", False)
        elif name == "w:rStyle":
            paragraph.by_run_style = self._style(attribute(attributes, "val"))
        elif name == "w:framePr":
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
        if name in ("w:footnoteReference", "w:endnoteReference"):
            self.parts.append(GAP)
            self._is_custom_mark = attribute(attributes, "customMarkFollows", "0") not in _OFF
        elif name in ("w:footnote", "w:endnote"):
            if (name, attribute(attributes, "id")) in self._document.hidden_notes:
                return None
        elif name == "w:sym":
            is_greek = attribute(attributes, "font") == "Symbol"
            code = attribute(attributes, "char")[-2:].upper()
            self.parts.append(_SYMBOL_LETTERS.get(code, GAP) if is_greek else GAP)
        elif name == "v:textpath":  # WordArt
            self.insert(attribute(attributes, "string"))
        elif name in _DRAWINGS or name in _DOCUMENTS:
            self._insert_part(name, attributes)
        return super().enter(name, attributes)

    def _insert_part(self, name: str, attributes: dict[str, str]) -> None:
        key = attribute(attributes, _DRAWINGS.get(name, "id"))
        program = attribute(attributes, "ProgID") or attribute(attributes, "progId")
        read = partial(drawing_text, self._document.package) if name in _DRAWINGS else None
        self.insert(self._document.embedded.related_text(self._relations, key, program, read))


def docx_text(data: bytes, option: str, outer: Embedded | None = None) -> str | PartialText:
    """Return the text of a Word document: its body, followed by its footnotes and endnotes."""
    package = Package(data)
    main = package.main_part("word/document.xml")
    document = _Document(package, main, Embedded(package, option, outer))
    texts = [_PartWalker(document, part).read(package.pieces(part)) for part in document.relations]
    return document.embedded.result("\n\n".join(filter(None, texts)))
