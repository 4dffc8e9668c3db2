"""The text of PowerPoint presentations (pptx)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from engine.mapreduce.inputs.extraction.embedded import Embedded
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.namespaces import usual_name
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END, separate_marks
from engine.mapreduce.inputs.extraction.zipped import Package, targets

_MARGINS = ("sldNum", "dt", "hdr", "ftr")
"""Types of the placeholders whose text is left out: slide number, date, header and footer."""
_PARTS_OF_SLIDES = ("diagramData", "chart", "notesSlide")
"""Types of the relationships that lead from a slide to further text: SmartArt, charts and speaker
notes. They are read in this order."""
_SHAPES = ("p:sp", "p:grpSp", "p:graphicFrame")

_ObjectReader = Callable[[str, str], str]
"""Returns the text of an embedded object, given the ID of its relationship and its `ProgID`."""


def pptx_text(data: bytes, option: str, outer: Embedded | None = None) -> str | PartialText:
    """Return the slides in their order, each followed by its SmartArt, charts and notes."""
    package = Package(data)
    main, embedded = package.main_part("ppt/presentation.xml"), Embedded(package, option, outer)
    relations = package.relations(main)
    texts: dict[str, str] = {}
    for slide in dict.fromkeys(relations[key]["Target"] for key in _slide_keys(package, main)):
        related = package.relations(slide)
        texts[slide] = drawing_text(package, slide, partial(embedded.related_text, related))
        for part in (part for kind in _PARTS_OF_SLIDES for part in targets(related, kind)):
            if part not in texts:
                texts[part] = drawing_text(package, part)
    return embedded.result("\n\n".join(filter(None, texts.values())))


def drawing_text(package: Package, part: str, read_object: _ObjectReader | None = None) -> str:
    """Return the text of one XML file in the zip `package` that holds a slide, a chart or SmartArt.
    Word documents use this for their charts and SmartArt too."""
    paragraphs = _paragraphs(ElementTree.fromstring(package.read(part)), set(), read_object)
    return "\n\n".join(filter(None, (separate_marks(text).strip() for text in paragraphs)))


def _slide_keys(package: Package, main: str) -> list[str]:
    """Return the IDs of the relationships from a presentation to its slides, in their order."""
    root = ElementTree.fromstring(package.read(main))
    if usual_name(root.tag) != "p:presentation":
        raise Refusal("in an unknown version of its format")
    return list(map(_relation_key, root.iterfind("{*}sldIdLst/{*}sldId")))


def _relation_key(element: Element) -> str:
    return next((value for name, value in element.items() if name.endswith("}id")), "")


def _paragraphs(
    parent: Element, labels: set[str], read_object: _ObjectReader | None
) -> Iterator[str]:
    """Yield the text of each paragraph, chart label and embedded object inside an XML element.
    `labels` collects the chart labels already yielded, so that none is repeated."""
    for element in parent:
        name = usual_name(element.tag)
        if name == "a:p":
            yield "".join(_runs(element))
        elif name in ("c:strCache", "c:multiLvlStrCache", "c:strLit"):
            for value in element.iterfind(".//{*}v"):
                if value.text and value.text not in labels:
                    labels.add(value.text)
                    yield value.text
        elif name == "p:oleObj" and read_object:
            yield read_object(_relation_key(element), element.get("progId", ""))
        elif name != "mc:Fallback" and not (name in _SHAPES and _is_left_out(element)):
            yield from _paragraphs(element, labels, read_object)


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
        name = usual_name(element.tag)
        if name == "a:t":
            text = element.text or ""
            yield RAISED + text + RAISED_END if _is_raised(parent) else text
        elif name == "a:br":
            yield "\n"
        elif name == "a:fld":
            yield " "
        elif name == "m:oMath":
            yield GAP
        elif name != "mc:Fallback":
            yield from _runs(element)


def _is_raised(run: Element) -> bool:
    """Return whether a run of text is superscript, that is, its attribute `baseline` is
    positive."""
    properties = run.find("{*}rPr")
    return properties is not None and not properties.get("baseline", "0").startswith(("0", "-"))
