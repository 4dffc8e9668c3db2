"""The text of PowerPoint presentations (pptx)."""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from engine.mapreduce.inputs.extraction.note_marks import RAISED, RAISED_END, separate_marks
from engine.mapreduce.inputs.extraction.zipped import Package, targets

_MARGINS = ("sldNum", "dt", "hdr", "ftr")
"""Types of the placeholders whose text is left out: slide number, date, header and footer."""
_PARTS_OF_SLIDES = ("diagramData", "chart", "notesSlide")
"""Types of the relationships that lead from a slide to further text: SmartArt, charts and speaker
notes. They are read in this order."""
_SHAPES = ("sp", "grpSp", "graphicFrame")


def pptx_text(data: bytes, option: str) -> str:
    """Return the slides in their order, each followed by its SmartArt, charts and notes."""
    package = Package(data)
    main = next(iter(targets(package.relations(""), "officeDocument")), "ppt/presentation.xml")
    relations = package.relations(main)
    parts: list[str] = []
    for slide in dict.fromkeys(relations[key]["Target"] for key in _slide_keys(package, main)):
        related = package.relations(slide)
        parts += [slide, *(part for kind in _PARTS_OF_SLIDES for part in targets(related, kind))]
    return "\n\n".join(filter(None, (drawing_text(package, part) for part in dict.fromkeys(parts))))


def drawing_text(package: Package, part: str) -> str:
    """Return the text of one XML file in the zip `package` that holds a slide, a chart or SmartArt.
    Word documents use this for their charts and SmartArt too."""
    paragraphs = _paragraphs(ElementTree.fromstring(package.read(part)), set())
    return "\n\n".join(filter(None, (separate_marks(text).strip() for text in paragraphs)))


def _slide_keys(package: Package, main: str) -> list[str]:
    """Return the IDs of the relationships from a presentation to its slides, in their order."""
    entries = ElementTree.fromstring(package.read(main)).iterfind("{*}sldIdLst/{*}sldId")
    return [value for entry in entries for name, value in entry.items() if name.endswith("}id")]


def _name(element: Element) -> str:
    return element.tag.rpartition("}")[2]


def _paragraphs(parent: Element, labels: set[str]) -> Iterator[str]:
    """Yield the text of each paragraph and chart label inside an XML element. `labels` collects the
    chart labels already yielded, so that none is repeated."""
    for element in parent:
        name = _name(element)
        if name == "p":
            yield "".join(_runs(element))
        elif name in ("strCache", "multiLvlStrCache", "strLit"):
            for value in element.iterfind(".//{*}v"):
                if value.text and value.text not in labels:
                    labels.add(value.text)
                    yield value.text
        elif name != "Fallback" and not (name in _SHAPES and _is_left_out(element)):
            yield from _paragraphs(element, labels)


def _is_left_out(shape: Element) -> bool:
    """Return whether a shape is hidden, or a header, a footer, a date or the number of a slide."""
    properties, placeholder = shape.find("*/{*}cNvPr"), shape.find("*/{*}nvPr/{*}ph")
    if properties is not None and properties.get("hidden") in ("1", "true"):
        return True
    return placeholder is not None and placeholder.get("type") in _MARGINS


def _runs(parent: Element) -> Iterator[str]:
    """Yield the fragments of a paragraph's text. Automatic fields, such as the slide number, become
    a space."""
    for element in parent:
        name = _name(element)
        if name == "t":
            text = element.text or ""
            yield RAISED + text + RAISED_END if _is_raised(parent) else text
        elif name == "br":
            yield "\n"
        elif name == "fld":
            yield " "
        elif name != "Fallback":
            yield from _runs(element)


def _is_raised(run: Element) -> bool:
    """Return whether a run of text is superscript, that is, its attribute `baseline` is
    positive."""
    properties = run.find("{*}rPr")
    return properties is not None and not properties.get("baseline", "0").startswith(("0", "-"))
