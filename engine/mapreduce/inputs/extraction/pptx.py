"""The text of PowerPoint presentations (pptx)."""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from engine.mapreduce.inputs.extraction.zipped import Package

_MARGINS = ("sldNum", "dt", "hdr", "ftr")
"""Types of the placeholders that are left out, like the headers and footers of docx."""
_PARTS_OF_SLIDES = ("diagramData", "chart", "notesSlide")
"""Types of the relationships from a slide to parts with further text, in the order of reading."""
_SHAPES = ("sp", "grpSp", "graphicFrame")


def pptx_text(data: bytes, option: str) -> str:
    """Return the slides in their order, each followed by its SmartArt, charts and notes."""
    package = Package(data)
    main = next(iter(_targets(package.relations(""), "officeDocument")), "ppt/presentation.xml")
    relations = package.relations(main)
    parts: list[str] = []
    for slide in dict.fromkeys(relations[key]["Target"] for key in _slide_keys(package, main)):
        related = package.relations(slide)
        parts += [slide, *(part for kind in _PARTS_OF_SLIDES for part in _targets(related, kind))]
    roots = (ElementTree.fromstring(package.read(part)) for part in dict.fromkeys(parts))
    texts = (text.strip() for root in roots for text in _paragraphs(root, set()))
    return "\n\n".join(filter(None, texts))


def _slide_keys(package: Package, main: str) -> list[str]:
    """Return the IDs of the relationships from a presentation to its slides, in their order."""
    entries = ElementTree.fromstring(package.read(main)).iterfind("{*}sldIdLst/{*}sldId")
    return [value for entry in entries for name, value in entry.items() if name.endswith("}id")]


def _targets(relations: dict[str, dict[str, str]], kind: str) -> list[str]:
    """Return the parts to which the relationships of one type lead."""
    inside = (one for one in relations.values() if one.get("TargetMode") != "External")
    return [one["Target"] for one in inside if one["Type"].endswith(f"/{kind}")]


def _name(element: Element) -> str:
    return element.tag.rpartition("}")[2]


def _paragraphs(parent: Element, labels: set[str]) -> Iterator[str]:
    """Yield the texts below an element. `labels` has those that a chart has already given."""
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
    """Yield the pieces of a paragraph, without the fields that the program fills in."""
    for element in parent:
        name = _name(element)
        if name == "t":
            yield element.text or ""
        elif name == "br":
            yield "\n"
        elif name == "fld":
            yield " "
        elif name != "Fallback":
            yield from _runs(element)
