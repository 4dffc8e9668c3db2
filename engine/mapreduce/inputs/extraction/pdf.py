"""Extracts the text of PDF files with the library PDFium.

Normally PDFium's own text of a page is used, with two corrections: text outside the page is
removed, and separately drawn accents are joined to their letters. A page with Arabic, Hebrew, Indic
or Thai text is instead reassembled from the positions of its glyphs.
"""

from __future__ import annotations

import re
from contextlib import closing
from unicodedata import normalize

import pypdfium2

from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN, join_divided_words
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.pdf_accents import place_accents
from engine.mapreduce.inputs.extraction.pdf_characters import Characters
from engine.mapreduce.inputs.extraction.pdf_clusters import page_clusters
from engine.mapreduce.inputs.extraction.pdf_faults import PageText, check_letters, is_garbled
from engine.mapreduce.inputs.extraction.pdf_lines import lines_text
from engine.mapreduce.inputs.extraction.pdf_scans import first_scan, has_picture
from engine.mapreduce.inputs.extraction.pdf_scripts import LOST, complex_script, with_plain_letters

_presentation_form = re.compile("[\ufb00-\ufdff\ufe70-\ufefc]")
_not_text = re.compile("[\0\2\3\x93\x94\x96-\x98]")
"""Matches the control characters that PDFium omits from a page's text. They are removed from
reassembled text too."""
_combining_accent = re.compile("[\u0300-\u0333](?<=[^\\W\\d].)")
_spaces = re.compile("[ \r\n]{2,}")
_last_hyphen = re.compile(r"[-\xad](?<=[^\s\d-].)\n(?=\w)")


def pdf_text(data: bytes, option: str) -> str | PartialText:
    """Return the text of all pages of a PDF file, as a `PartialText` if some are scanned. Raises
    Refusal if the file is encrypted, damaged or only a scan, or if its letters are wrong."""
    try:
        document = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        codes = (pypdfium2.raw.FPDF_ERR_PASSWORD, pypdfium2.raw.FPDF_ERR_SECURITY)
        is_encrypted = error.err_code in codes
        raise Refusal("encrypted" if is_encrypted else "damaged or incomplete") from error
    with closing(document):
        pages = [_read_page(page) for page in document]
        check_letters(pages)
        texts = [page.text for page in pages]
        if not any(texts) and any(map(has_picture, document)):
            raise Refusal("only pictures, and needs OCR")
        scan = first_scan(document, texts)
    text = "\n\n".join(filter(None, texts)).replace(LOST, "")
    text = _presentation_form.sub(lambda found: normalize("NFKC", found[0]).strip(), text)
    text = join_divided_words(text)
    return PartialText(text, f"a picture of text on page {scan}, and needs OCR") if scan else text


def _read_page(page: pypdfium2.PdfPage) -> PageText:
    with closing(page):
        with closing(Characters(page)) as characters:
            is_cut = characters.leave_out_off_page()
            has_accents = place_accents(characters)
            garbled = is_garbled(characters)
        text = characters.original
        # Combining accents often come from marked text, in which PDFium adds false spaces.
        if complex_script.search(text) or _combining_accent.search(text):
            text = _with_line_hyphens(with_plain_letters(lines_text(page_clusters(page))))
        elif is_cut or has_accents:
            text = _with_line_hyphens("".join(characters.texts))
        text = _not_text.sub("", text).replace("\r\n", "\n").strip()
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "ignore")  # joins pairs
        return PageText(text, garbled)


def _with_line_hyphens(text: str) -> str:
    """Collapse runs of white space in text that was rebuilt from a page's characters. Where a word
    is divided at the end of a line, replace the hyphen and the line break by `LINE_HYPHEN`, as
    PDFium does in the text that it extracts itself."""
    text = _spaces.sub(lambda found: "\n" if "\n" in found[0] else " ", text)
    return _last_hyphen.sub(LINE_HYPHEN, text)
