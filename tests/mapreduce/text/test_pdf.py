"""The words of a PDF are those that a reader sees on its pages, or the file is refused."""

import shutil

import pytest
from mapreduce.text.sample_documents import SKIPPING, extract
from support import IN_CI, engine, run

from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.pdf import pdf_text

LETTER, MARK, BLANK = (500, 50, 0, 450, 600), (0, 150, 700, 350, 800), (250, 0, 0, 0, 0)
MARK_ON_THE_LEFT, KASHIDA = (0, -350, 700, -150, 800), (300, 0, 0, 300, 80)
"""Shapes of glyphs: the width, and the left, bottom, right and top of the ink."""
COURIER = (
    "<</Type/Font/Subtype/Type1/BaseFont/Courier/Encoding<</BaseEncoding/WinAnsiEncoding"
    "/Differences[1/acute/caron/cedilla/circumflex/dieresis/dotlessi/macron]>>>>"
)
"""The font /C. At the size 10, each of its glyphs is 6 wide."""
UPRIGHT = {0: "", 90: "0 1 -1 0 800 0 cm ", 180: "-1 0 0 -1 600 800 cm "}
"""The operators that keep a text upright on a page with a rotation."""
PICTURE = "q 600 0 0 800 0 0 cm BI/W 1/H 1/BPC 8/CS/G ID x EI Q "


def stream(content, entries=""):
    return f"<<{entries}/Length {len(content)}>>stream\n{content}\nendstream"


def hexadecimal(text):
    return text.encode("utf-16-be").hex()


class Document:
    """A PDF with the font /G, which gets a box as its glyph for each text that is shown."""

    def __init__(self):
        self._glyphs = []

    def glyphs(self, *glyphs):
        """Return the operator that draws texts, or pairs (text or None, shape), from the left."""
        codes = ""
        for one in glyphs:
            glyph = (one, BLANK if one == " " else LETTER) if isinstance(one, str) else one
            if glyph not in self._glyphs:
                self._glyphs.append(glyph)
            codes += f"{self._glyphs.index(glyph) + 33:02x}"
        return f"<{codes}>Tj "

    def line(self, *glyphs, x=100, y=700):
        return f"BT/G 10 Tf {x} {y} Td{self.glyphs(*glyphs)}ET "

    def marked(self, text, content):
        return f"/Span<</ActualText<feff{hexadecimal(text)}>>>BDC {content}EMC "

    def _font(self, objects):
        glyphs = list(enumerate(self._glyphs or [("a", LETTER)], 33))
        procedures = ""
        for code, (_, (width, left, bottom, right, top)) in glyphs:
            box = f"{left} {bottom} {right - left} {top - bottom} re f" if top else ""
            objects.append(stream(f"{width} 0 {left} {bottom} {right} {top} d1 {box}"))
            procedures += f"/g{code} {len(objects)} 0 R"
        pairs = [f"<{code:02x}><{hexadecimal(text)}>" for code, (text, _) in glyphs if text]
        objects.append(stream(f"{len(pairs)} beginbfchar {' '.join(pairs)} endbfchar"))
        return (
            "<</Type/Font/Subtype/Type3/FontBBox[0 -200 1000 900]/FontMatrix[.001 0 0 .001 0 0]"
            f"/CharProcs<<{procedures}>>/ToUnicode {len(objects)} 0 R"
            f"/Encoding<</Differences[33{''.join(f'/g{code}' for code, _ in glyphs)}]>>"
            f"/FirstChar 33/LastChar {32 + len(glyphs)}"
            f"/Widths[{' '.join(str(shape[0]) for _, (_, shape) in glyphs)}]>>"
        )

    def pdf(self, *pages, entries="", form=""):
        """Return the file. Its pages inherit `entries`, and may draw the content `form` as /X."""
        objects = ["<</Type/Catalog/Pages 2 0 R>>", "", stream(form, "/Subtype/Form")]
        resources = f"<</Font<</C{COURIER}/G{self._font(objects)}>>/XObject<</X 3 0 R>>>>"
        kids = ""
        for content in pages:
            objects.append(stream(content))
            objects.append(f"<</Type/Page/Parent 2 0 R/Contents {len(objects)} 0 R>>")
            kids += f"{len(objects)} 0 R "
        objects[1] = (
            f"<</Type/Pages/Kids[{kids}]/Count {len(pages)}/Resources{resources}"
            f"/MediaBox[0 0 600 800]{entries}>>"
        )
        body = "".join(f"{number} 0 obj\n{one}\nendobj\n" for number, one in enumerate(objects, 1))
        return f"%PDF-1.4\n{body}trailer<</Root 1 0 R>>\n%%EOF\n".encode("latin-1")

    def text(self, *pages, **options):
        return pdf_text(self.pdf(*pages, **options), "")


@pytest.fixture
def document():
    return Document()


def courier(text, x=100, y=700):
    return f"BT/C 10 Tf {x} {y} Td[({text})]TJ ET "


# --- only what is on the page --------------------------------------------------------------------


@pytest.mark.parametrize("rotation", [0, 90, 180, 270])
def test_text_outside_the_crop_box_or_the_media_box_is_left_out(document, rotation):
    outside = [(10, 600), (450, 500), (100, 40), (100, 850)]
    page = courier("shown") + "".join(courier("hidden", x, y) for x, y in outside)
    entries = f"/CropBox[60 60 400 900]/Rotate {rotation}"
    assert document.text(page + courier("too", y=100), entries=entries) == "shown\ntoo"


def test_line_across_the_edge_is_cut_there(document):
    assert document.text(courier("one side) -2000 (other side", x=545)) == "one side"


def test_divided_words_are_joined_on_half_of_a_double_page(document):
    lines = [("a reser-", "the wa-"), ("vation and", "ter of"), ("Anglo-", "it"), ("Saxon", "is")]
    page = "".join(
        courier(left, 100, 700 - 12 * row) + courier(right, 400, 700 - 12 * row)
        for row, (left, right) in enumerate(lines)
    )
    assert document.text(page, entries="/CropBox[0 0 300 800]") == "a reservation and\nAnglo-Saxon"
    assert document.text(page, entries="/CropBox[300 0 600 800]") == "the water of\nit\nis"


def test_crop_box_beside_the_page_is_ignored(document):
    assert document.text(courier("shown"), entries="/CropBox[700 900 800 990]") == "shown"


def test_text_with_an_infinite_size_does_not_spoil_its_document(document):
    infinite = "1000000000 0 0 1000000000 0 0 cm " * 5 + courier("`a") + document.line(*"םולש")
    assert "shown" in document.text(courier("shown"), infinite).split()


# --- accents -------------------------------------------------------------------------------------

BACK = ") 600 ("
"""Goes back by one glyph of Courier."""


@pytest.mark.parametrize(
    ("shown", "text"),
    [
        (f"Matem\1{BACK}atica", "Matemática"),
        (f"cafe{BACK}\1 noir", "café noir"),
        (f"d\1{BACK}ej`{BACK}a `{BACK}a", "déjà à"),
        (f"na\5{BACK}\6ve Mart\1{BACK}\6n", "naïve Martín"),
        (f"fa\3{BACK}con gar) (c{BACK}\3on", "façon garçon"),
        (f"Dvo\2{BACK}r\1{BACK}ak", "Dvořák"),
        ("a`b `ls` x^2 ~user don't k\6z \1", "a`b `ls` x^2 ~user don't kız ´"),
    ],
)
def test_accent_belongs_to_the_letter_under_it(document, shown, text):
    assert document.text(courier(shown)) == text


@pytest.mark.parametrize("rotation", UPRIGHT)
def test_raised_and_lowered_accents_find_their_letters(document, rotation):
    page = courier("\1", 100, 702.5) + courier("Ecole de")
    page += courier("\1", 112, 682.5) + courier(f"ti\4{BACK}eng Vi\4{BACK}e", y=680)
    page += courier(".", 148, 677.8) + courier("t, fin.", 154, 680)
    text = document.text(UPRIGHT[rotation] + page, entries=f"/Rotate {rotation}")
    assert text.split() == ["École", "de", "tiếng", "Việt,", "fin."]


def test_backtick_does_not_belong_to_a_letter_in_another_line(document):
    page = courier("a long line", y=710) + courier("`ls`", y=700) + courier("end", y=690)
    assert document.text(page) == "a long line\n`ls`\nend"


def test_marked_text_with_a_combining_accent_stays_in_its_word(document):
    accented = document.line("u", x=105) + document.line((None, LETTER), x=110)
    page = document.line("t") + document.marked("u\u0300", accented) + document.line("y", x=115)
    assert document.text(page) == "tu\u0300y"


# --- from right to left --------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["الكتاب في البيت", "שלום עולם", "ދނ ފހ", "کتاب‌ها را"])
def test_letters_that_are_marked_one_by_one_are_read_from_the_right(document, text):
    page, x = "", 100
    for letter in reversed(text):
        shape = BLANK if letter in " \u200c" else LETTER
        page += document.marked(
            letter, document.line(("ب" if shape == LETTER else " ", shape), x=x)
        )
        x += 0 if letter == "\u200c" else shape[0] / 100
    assert document.text(page) == text


def test_ligatures_and_presentation_forms_become_their_letters(document):
    glyphs = ["م", "لا", "س", " ", "ك", "لم", " ", "ة", "\ufccc", "\ufedb", " ", "\ufefb"]
    assert document.text(document.line(*glyphs)) == "لا كلمة لمك سلام"


def test_marks_follow_their_letters_wherever_they_are_drawn(document):
    marks = document.line(("\u064f", MARK), x=110) + document.line(("\u064e", MARK), x=100, y=701)
    assert document.text(marks + document.line(*"بتك")) == "كُتبَ"


@pytest.mark.parametrize("text", ["\u0640", None, "و", "%"])
def test_stretched_word_stays_one_word(document, text):
    assert document.text(document.line("ب", (text, KASHIDA), (text, KASHIDA), *"تك")) == "كتب"


def test_numbers_brackets_and_latin_words_keep_their_order(document):
    page = document.line(*"םויה (New York) 3.14 םולש")
    assert document.text(page) == "שלום 3.14 (New York) היום"
    page = document.line(*"she said םלוע םולש and left")
    assert document.text(page) == "she said שלום עולם and left"


def test_gap_without_a_glyph_divides_words(document):
    page = document.line(*"םולש", x=122.5) + document.line(*"םלוע")
    assert document.text(page) == "שלום עולם"


def test_mirrored_text_of_ocr_is_read_from_the_right(document):
    page = f"BT/G 10 Tf 3 Tr -1 0 0 1 300 700 Tm{document.glyphs(*'שלום עולם')}ET"
    assert document.text(page) == "שלום עולם"


def test_text_that_is_drawn_twice_to_look_bold_counts_once(document):
    page = document.line(*"םולש") + document.line(*"םו", x=100.8) + document.line(*"לש", x=110.8)
    assert document.text(page) == "שלום"


@pytest.mark.parametrize("rotation", UPRIGHT)
def test_rebuilt_page_has_its_forms_and_divided_words_but_nothing_outside(document, rotation):
    form = document.line(*"םלוע םולש") + document.line(*"ץוח", x=-300)
    page = "/X Do " + courier("a reser-", y=680) + courier(f"vation caf\1{BACK}e", y=668)
    text = document.text(UPRIGHT[rotation] + page, form=form, entries=f"/Rotate {rotation}")
    assert text == "שלום עולם\na reservation café"


@pytest.mark.processes
def test_justified_arabic_of_libreoffice_has_the_words_of_its_source(tmp_path):
    if not shutil.which("soffice"):
        (pytest.fail if IN_CI else pytest.skip)("needs the package libreoffice-writer-nogui")
    text = " ".join(f"السلام على الأطفال {number} في الجامعة كتاباً שלום" for number in range(8))
    style = "font-family:'DejaVu Sans';text-align:justify"
    source = tmp_path / "a.html"
    source.write_text(f'<meta charset=utf-8><p dir=rtl style="{style}">{text}', "utf-8")
    command = ["soffice", f"-env:UserInstallation=file://{tmp_path.parent}/office", "--headless"]
    options = ["--infilter=HTML (StarWriter)", "--convert-to", "pdf", "--outdir", str(tmp_path)]
    run([*command, *options, str(source)])
    assert pdf_text((tmp_path / "a.pdf").read_bytes(), "").split() == text.split()


# --- Indic and Thai ------------------------------------------------------------------------------


def test_marked_syllables_make_whole_words(document):
    syllables = [("कि", [None, "क"]), ("ता", ["त", None]), ("ब", ["ब"]), (" ", [" "])]
    page, x = "", 100
    for text, glyphs in [*syllables, ("में", ["म", None])]:
        drawn = ""
        for glyph in glyphs:
            drawn += document.line(glyph or (None, LETTER), x=x)
            x += 2.5 if glyph == " " else 5
        page += document.marked(text, drawn) if len(glyphs) > 1 else drawn
    assert document.text(page) == "किताब में"


def test_mark_that_justification_has_moved_stays_in_its_word(document):
    page = (
        document.line(*"மரம") + document.line(("\u0bcd", MARK), x=120) + document.line("ஓ", x=140)
    )
    assert document.text(page) == "மரம் ஓ"


def test_raised_thai_marks_stay_in_their_word(document):
    page = document.line("ท", ("\u0e35", MARK_ON_THE_LEFT))
    page += document.line(("\uf70a", MARK_ON_THE_LEFT), x=105, y=703.5)
    page += document.line(*"มา", x=105)
    assert document.text(page) == "ที่มา"


@pytest.mark.parametrize(("circle", "stroke"), [("\u0e4d", "า"), (" ", "ำ"), (None, "า")])
def test_two_glyphs_of_sara_am_are_one_letter(document, circle, stroke):
    page = document.line("ท", (circle, MARK_ON_THE_LEFT), stroke, *"งาน มา")
    assert document.text(page) == "ทำงาน มา"


# --- wrong letters and scans ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("glyphs", "script"),
    [
        ([*"िकताब िमलती"], "Devanagari"),  # in the order of drawing
        (["ب", (None, LETTER), *"تك ت", (None, LETTER), *"يب"], "Arabic"),
        (["ب", (" ", LETTER), "ك", " ", "ت", (" ", LETTER), "ب"], "Arabic"),
        ([*"שלום עולם"], "Hebrew"),  # drawn backwards
        ([*"กำร งำน มำก ภำษำ"], "Thai"),
    ],
)
def test_impossible_words_are_refused_with_their_script(document, glyphs, script):
    with pytest.raises(Refusal, match=f"{script} letters missing or out of order, and needs OCR"):
        document.text(document.line(*glyphs))


def test_font_without_unicode_is_refused(document):
    unmapped = [(None, (500, 50, 0, 450, 500 + number)) for number in range(12)]
    page = "".join(document.line(*unmapped, y=700 - 12 * row) for row in range(50))
    with pytest.raises(Refusal, match="without Unicode on page 2, and needs OCR"):
        document.text(courier("a title"), page)


@pytest.mark.parametrize(
    ("glyphs", "reason"),
    [
        ("QKyQ⇤TX\\òQ⇤F¥D⇤/LzQ⇤+≤S⇤4X¨F⇤WK{QJ⇤JL±L", "without Unicode on page 1"),
        ("de\x1cne di\x1berent o\x1ece", "such as the ligature fi"),
    ],
)
def test_font_with_wrong_unicode_is_refused(document, glyphs, reason):
    with pytest.raises(Refusal, match=reason):
        document.text(document.line(*glyphs))


@pytest.mark.parametrize(
    "formula",
    [[(None, (500, 50, 0, 450, 500 + number)) for number in range(4)], "x\1y", "a \u0d4c b"],
    ids=["no Unicode", "control code", "code of an Indic vowel"],
)
def test_formulas_with_wrong_symbols_are_not_refused(document, formula):
    page = "".join(
        courier("it follows for getElementById that", y=y) + document.line(*formula, x=320, y=y)
        for y in range(700, 400, -12)
    )
    assert document.text(page, document.line(*formula)).count("follows") == 25


def scan(is_turned=False):
    """Return the content of a page that is a bitmap of 30 lines of upright strokes."""
    rows = ["ff" * 4 + ("db" if row % 8 < 3 else "ff") * 30 + "ff" * 4 for row in range(240)]
    matrix = "0 800 600 0 0 0" if is_turned else "600 0 0 800 0 0"
    return f"q {matrix} cm BI/W 304/H 240/BPC 1/CS/G/F/AHx ID {''.join(rows)}> EI Q "


def test_pictures_without_any_text_are_refused_but_blank_pages_are_empty(document):
    with pytest.raises(Refusal, match="only pictures, and needs OCR"):
        document.text("", PICTURE)
    assert document.text("", "100 100 50 50 re f") == ""


@pytest.mark.parametrize(
    "pages",
    [[scan()], [scan(is_turned=True)], [scan() + courier(f"Copy {number}") for number in "12"]],
    ids=["upright", "turned", "stamped"],
)
def test_scanned_pages_among_others_make_the_text_partial(document, pages):
    result = document.text(*[courier("a preface")] * 9, *pages)
    assert isinstance(result, PartialText)
    assert result.reason == "a picture of text on page 10, and needs OCR"


def test_covers_plates_and_slides_are_not_taken_for_scans(document):
    slides = [scan() + courier(title) for title in ("aims", "results")]
    assert document.text(scan(), PICTURE, *slides, PICTURE, "", scan()) == "aims\n\nresults"


@pytest.mark.processes
def test_job_reads_a_partly_scanned_file_only_on_request(document, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {"a.pdf": document.pdf(courier("word"), scan())}
    assert extract(files, **SKIPPING)[1] == {"a.pdf": "word"}
    ran = engine("count", "in")
    assert ran.code == 2
    assert "a.pdf is a picture of text on page 2, and needs OCR" in ran.err
