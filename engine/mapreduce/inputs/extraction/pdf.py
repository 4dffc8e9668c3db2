"""The text of PDF, by PDFium."""

from __future__ import annotations

import re
from contextlib import closing
from unicodedata import normalize

import pypdfium2

from engine.mapreduce.inputs.extraction.divided_words import join_divided_words
from engine.mapreduce.inputs.extraction.kinds import Refusal

_ligature = re.compile("[\ufb00-\ufb06]")


def pdf_text(data: bytes, option: str) -> str:
    """Return the text of all pages."""
    try:
        document = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        codes = (pypdfium2.raw.FPDF_ERR_PASSWORD, pypdfium2.raw.FPDF_ERR_SECURITY)
        is_encrypted = error.err_code in codes
        raise Refusal("encrypted" if is_encrypted else "damaged or incomplete") from error
    pages = []
    with closing(document):
        for page in document:
            with closing(page), closing(page.get_textpage()) as characters:
                pages.append(characters.get_text_range().strip())
    text = "\n\n".join(filter(None, pages)).replace("\r\n", "\n")
    return join_divided_words(_ligature.sub(lambda found: normalize("NFKC", found[0]), text))
