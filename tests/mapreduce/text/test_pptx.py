"""A presentation gives the text of its slides, in their order."""

import pytest
from mapreduce.text.sample_documents import pptx

from engine.mapreduce.inputs.extraction.pptx import pptx_text


def paragraph(*runs):
    return "<a:p>" + "".join(f"<a:r><a:t>{run}</a:t></a:r>" for run in runs) + "</a:p>"


def shape(text, placeholder="body", more=""):
    properties = f'<p:cNvPr {more}/><p:nvPr><p:ph type="{placeholder}"/></p:nvPr>'
    return f"<p:sp><p:nvSpPr>{properties}</p:nvSpPr><p:txBody>{paragraph(text)}</p:txBody></p:sp>"


def test_slides_are_read_in_the_order_of_the_presentation():
    assert pptx_text(pptx(shape("a"), "", shape("b"), shape("c")), "") == "a\n\nb\n\nc"


@pytest.mark.parametrize(
    ("slide", "text"),
    [
        (paragraph("wo", "rd"), "word"),
        ("<a:p><a:t>a</a:t><m:oMath><m:r><m:t>x</m:t></m:r></m:oMath><a:t>b</a:t></a:p>", "a b"),
        (shape("a") + '<p:oleObj progId="Equation.3" r:id="formula"/>', "a"),
        ("<a:p><a:t>a</a:t><a:br/><a:t>b</a:t><a:fld><a:t>7</a:t></a:fld></a:p>", "a\nb"),
        (f"<a:tr><a:tc>{paragraph('a')}</a:tc><a:tc>{paragraph('b')}</a:tc></a:tr>", "a\n\nb"),
        (f"<p:grpSp><p:grpSp>{shape('a')}</p:grpSp>{shape('b')}</p:grpSp>", "a\n\nb"),
        (shape("a", "title") + shape("no", "ftr") + shape("7", "sldNum") + shape("no", "dt"), "a"),
        (shape("a") + shape("no", more='hidden="1"'), "a"),
        (f"<mc:Choice>{shape('a')}</mc:Choice><mc:Fallback>{shape('no')}</mc:Fallback>", "a"),
    ],
)
def test_slide_gives_what_it_shows(slide, text):
    assert pptx_text(pptx(slide), "") == text


def test_diagrams_charts_and_notes_follow_their_slide_and_layouts_are_left_out():
    series = "<c:strCache><c:v>label</c:v></c:strCache><c:numCache><c:v>1</c:v></c:numCache>"
    data = pptx(
        shape("first"),
        shape("second"),
        notesSlide=shape("note") + shape("1", "sldNum"),
        chart=paragraph("title") + series * 2,
        diagramData=paragraph("diagram"),
        diagramDrawing=paragraph("diagram"),
        slideLayout=shape("no"),
    )
    assert pptx_text(data, "").split() == ["first", "diagram", "title", "label", "note", "second"]


def test_embedded_object_that_cannot_be_read_makes_the_text_partial():
    data = pptx(
        shape("a") + '<p:oleObj progId="Visio.Drawing.11" r:id="object"/>',
        object="",
        prolog='<?xml version="1.0"?>',
    )
    text, reason = pptx_text(data, "")
    assert text == "a"
    assert reason.startswith("partly unreadable, since its part ppt/object.xml is ")
