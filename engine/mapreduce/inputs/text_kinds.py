"""Detects texts whose word counts would mean little: raw markup, 7-bit encodings such as ISO-2022,
and scripts without spaces between words.

This module is imported only if the quick test `engine.kernels.lines.sample_signs` has found a sign
of one of these.
"""

from __future__ import annotations

import re
from binascii import a2b_base64
from collections.abc import Iterator, Mapping
from itertools import islice

from engine.kernels.lines import CASE_SIGN, SCRIPT_SIGN, SHIFT_SIGN, START_SIGN
from engine.mapreduce.inputs.extraction import kinds
from engine.mapreduce.inputs.file_types import (
    LATEX_SUFFIXES,
    MARKDOWN_SUFFIXES,
    looks_like_json_lines,
)
from engine.mapreduce.inputs.input_warnings import MEANINGLESS
from engine.mapreduce.inputs.records.record_formats import format_suffix
from engine.mapreduce.messages import InputNote
from engine.static_typing import Any

_HEAD_BYTES = 16 << 10
_WINDOWS, _WINDOW_BYTES = 16, 384

JSON_FORMS = ("JSON lines", "JSON")
_DOCUMENT_NAMES = {kinds.MEDIAWIKI: "a MediaWiki dump", kinds.MBOX: "a mailbox"}
_SUFFIX_ADVICE = {
    kinds.HTML: ".html",
    kinds.XML: ".xml, or in .html if it is not well-formed",
    kinds.MAIL: ".eml",
    _DOCUMENT_NAMES[kinds.MBOX]: ".mbox",
}
"""The file suffix for each kind of document. If `--extract` has not recognized a document by its
content, the warning advises renaming the file to this suffix."""
_STRING = rb'"(?:[^"\\\n]|\\.)*+"'
_json = re.compile(
    rb'(?:\[\s*)*+\{\s*%b\s*:|(?:\[\s*)++%b\s*(?:,\s*"|\]\s*(?:[,\]\[]|\Z))' % (_STRING, _STRING)
)
_NOT_EXTRACTED = {
    "CoNLL-U": (
        re.compile(rb"(?:#.*\n)*+1(?:-\d+)?(?:\t[^\t\n]+){9}\n"),
        "count its sentences, which `sed -n 's/^# text = //p'` prints",
    ),
    "LaTeX": (
        re.compile(
            rb"(?:%.*\n\s*)*+\\(?:document(?:class|style)|input\b|def\\"
            rb"|(?:part|chapter|(?:sub)*section|begin|usepackage|newcommand)\*?[\[{])"
        ),
        "convert it first, for example with `pandoc -t plain`",
    ),
}
"""The markup formats that `--extract` cannot read, each with a pattern for its beginning and with
advice for the user."""
_tag = re.compile(rb"</?[A-Za-z][\w:.-]*+(?:\s[^<>]*+)?/?>")
_markdown_markup = re.compile(rb"\A(?:---|\+\+\+)|\][(:\[]|<[a-z/!]|&\w+;")
"""Matches the Markdown syntax that would add false words to a count: front matter, links, HTML tags
and entities."""
_html_tag = re.compile(rb"(?i)</(?:p|div|span|a|td|li|h[1-6]|body)>")

_ENCODINGS = {
    "iso-2022-kr": re.compile(rb"\x1b\$\)C"),
    "iso-2022-jp": re.compile(rb"\x1b\$[@B](?:[!-~]{2})++\x1b\([BJ]"),
    "hz": re.compile(rb"~\{(?:[!-w][!-~]){2,}+~\}"),
}
_utf7_run = re.compile(rb"\+([A-Za-z0-9+/]{3,}+)")
_CJK = "\u3041-\u30ff\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff"
_SCRIPTS = {
    "Japanese": "[\u3041-\u30ff]",
    "Chinese": "[\u3400-\ufaff]",
    "Thai": "[\u0e00-\u0e7f]",
    "Lao": "[\u0e80-\u0eff]",
    "Khmer": "[\u1780-\u17ff]",
    "Burmese": "[\u1000-\u109f]",
}
_CLAUSE = f"[{_CJK}]{{5,}}|[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]{{16,}}"
"""Matches a run of Chinese, Japanese or Southeast Asian letters that is too long for a typical
word. It suggests a text without spaces between its words."""


def text_notes(
    path: str, text: bytes, signs: int, settings: Mapping[str, Any], extracts: bool
) -> Iterator[InputNote]:
    """Yield an `InputNote` for each reason why counting the words of this text may mislead.

    `signs` is the result of `sample_signs` for the text. `settings` are the job's options, and
    `extracts` is True if the job extracts text from documents.
    """

    def note(what: str, rest: str) -> InputNote:
        return InputNote(f"{MEANINGLESS} {what}", path, 1, what, rest)

    what = markup_of(path, text) if signs & START_SIGN else ""
    if what and (advice := _markup_advice(path, text, what, extracts)):
        yield note(what, advice)
    if signs & SHIFT_SIGN and (name := _stateful_encoding_of(text)):
        yield note(f"in {name.upper()}", f"which was read as ASCII; add --encoding {name}")
    has_spaces_rule = settings.get("words") in ("marks", "letters")
    if signs & SCRIPT_SIGN and has_spaces_rule and (name := _unsegmented_script_of(text)):
        yield note(
            name,
            "which has no spaces between its words, so whole clauses were counted; add "
            "--words unicode, or use `engine count`",
        )
    folds = settings.get("fold_case") == "yes"
    if signs & CASE_SIGN and folds and ("ς".encode() in text or "İ".encode() in text):
        yield note(
            "text with ς or İ",
            "which --fold-case misspells: ς becomes σ, and İ stays; use --lower instead, for "
            "Turkish with --language tr",
        )


def markup_of(path: str, text: bytes) -> str:
    """Return the name of the format that a supposedly plain text seems to have, such as "HTML",
    "LaTeX" or "JSON lines". Returns "" for ordinary text."""
    head = text[:_HEAD_BYTES].removeprefix(b"\xef\xbb\xbf").lstrip()
    if (suffix := format_suffix(path)) in LATEX_SUFFIXES:
        return "LaTeX"
    if suffix in MARKDOWN_SUFFIXES:
        return kinds.MARKDOWN
    if looks_like_json_lines(head):
        return JSON_FORMS[0]
    if _json.match(head):
        return JSON_FORMS[1]
    kind = kinds.kind_of(path, head) or (kinds.mail_kind(head) if suffix == ".txt" else "")
    if kind in kinds.KINDS:
        return _DOCUMENT_NAMES.get(kind, kind)
    if not head.startswith(b"<"):
        return next((name for name, row in _NOT_EXTRACTED.items() if row[0].match(head)), "")
    if not _has_many_tags(head):
        return ""  # such as prose below a banner
    return kinds.HTML if _html_tag.search(head) else kinds.XML


def has_many_html_tags(text: bytes) -> bool:
    """Return whether HTML tags make up at least a tenth of the beginning of a text."""
    return _has_many_tags(head := text[:_HEAD_BYTES]) and bool(_html_tag.search(head))


def _has_many_tags(head: bytes) -> bool:
    return head.count(b"</") > 1 and sum(map(len, _tag.findall(head))) >= max(1, len(head) // 10)


def _markup_advice(path: str, text: bytes, what: str, extracts: bool) -> str:
    """Return the part of a warning that explains the harm of counting a text in the format `what`
    as plain text, and the remedy. Returns "" if no warning is needed."""
    if what in JSON_FORMS:
        return "whose names and escapes were read as text; to read one field, add --field NAME"
    harm = "whose markup was counted as words"
    if what in _NOT_EXTRACTED:
        return f"{harm}; {_NOT_EXTRACTED[what][1]}"
    if what == kinds.MARKDOWN and extracts and kinds.missing_package(what):
        return f"{harm}; to read only its text, run `{kinds.install_command_for(what)}`"
    if what == kinds.MARKDOWN and not _markdown_markup.search(text, 0, _HEAD_BYTES):
        return ""
    if what == kinds.MARKDOWN or kinds.kind_of(path, text):
        return "" if extracts else f"{harm}; add --extract, or use `engine count`"
    advice = f"{harm}; let its name end in {_SUFFIX_ADVICE.get(what, 'the suffix of its kind')}"
    return advice if extracts else f"{advice}, and add --extract"


def _stateful_encoding_of(text: bytes) -> str:
    """Return the name of the 7-bit encoding, such as "iso-2022-jp" or "utf-7", that an all-ASCII
    text seems to use for other letters, or ""."""
    if not text.isascii():
        return ""
    for name, pattern in _ENCODINGS.items():
        if pattern.search(text):
            return name
    runs = [found[1] for found in islice(_utf7_run.finditer(text), 20)]
    valid = [run for run in runs if _is_utf7(run)]
    is_evident = len(valid) >= 3 or sum(map(len, valid)) >= 16
    return "utf-7" if is_evident and len(valid) >= len(runs) * 3 / 4 else ""


def _is_utf7(run: bytes) -> bool:
    """Return whether the base64 characters after a "+" decode to plausible text in UTF-7, and so
    are not just an ordinary word or part of a sum."""
    if len(run) % 8 not in (0, 3, 6):
        return False
    data, size = a2b_base64(run + b"A" * (-len(run) % 4)), len(run) * 6 // 16 * 2
    text = data[:size].decode("utf-16-be", "replace")
    if any(data[size:]):
        return False
    if re.fullmatch("[\x20-\u06ff\u2010-\u20ac]+", text):
        return True
    # Many a word decodes to ideographs, but not to their punctuation or to kana.
    is_asian = re.fullmatch(f"[\u3000-\u3040{_CJK}\uff00-\uffef]{{4,}}", text)
    return bool(is_asian and re.search("[\u3000-\u30ff\uff00-\uffef]", text))


def _unsegmented_script_of(text: bytes) -> str:
    """If much of a text is written without spaces between its words, return the name of its
    language, such as Chinese. Otherwise return ""."""
    if (step := len(text) // _WINDOWS) > _WINDOW_BYTES:
        text = b" ".join(text[n * step : n * step + _WINDOW_BYTES] for n in range(_WINDOWS))
    clauses = "".join(re.findall(_CLAUSE, text.decode("utf-8", "ignore")))
    if len(clauses.encode()) <= min(len(text) // 4, _WINDOW_BYTES // 2):  # such as a quotation
        return ""
    counts = ((name, len(re.findall(letter, clauses[:500]))) for name, letter in _SCRIPTS.items())
    return next((name for name, count in counts if count > len(clauses[:500]) // 10), "")
