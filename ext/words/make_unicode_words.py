"""Write `ext/words/unicode_words.h`: the tables of word boundaries, NFC and lower case.

Run by hand, from the repository's root and on Linux, to follow another Unicode version::

    python ext/words/make_unicode_words.py

The properties come from the ICU in the wheel of icu4py, whose dictionaries the tokenizer uses.
Outputs of jobs depend on these tables, so they are pinned instead of following what is installed.
"""

import ctypes
import textwrap
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

import icu4py.breakers

KINDS = {
    "OTHER": "",
    "SPACE": r"[\u0000-\u0020[:WB=WSegSpace:][:WB=Newline:]]",
    "INVISIBLE": r"[[:WB=Format:]&[:Default_Ignorable_Code_Point:]&[\u0000-\uFFFF]-[\u180E]]",
    "EXTEND": "[[:WB=Extend:][:WB=Format:]-[:Han:]]",
    "ZWJ": "[:WB=ZWJ:]",
    "HANGUL": r"[\uAC00-\uD7A3]",
    "LETTER": "[[:WB=ALetter:]-[:Han:]]",
    "HEBREW": "[:WB=Hebrew_Letter:]",
    "NUMERIC": "[:WB=Numeric:]",
    "KATAKANA": "[:WB=Katakana:]",
    "CONNECTOR": "[:WB=ExtendNumLet:]",
    "APOSTROPHE": "[:WB=Single_Quote:]",
    "QUOTE": "[:WB=Double_Quote:]",
    "MID_LETTER": "[:WB=MidLetter:]",
    "MID_NUMBER": "[:WB=MidNum:]",
    "MID_BOTH": "[:WB=MidNumLet:]",
    "REGION": "[:WB=Regional_Indicator:]",
}
"""The values of the property Word_Break, as ICU's root rules define them. A character that is in
several sets gets the first one."""
FLAGS = {
    "IS_LETTER": "[[:L:]-[:WB=Extend:]]",
    "IS_NUMBER": "[[:Nd:][:Nl:]]",
    "IS_PICTURE": "[:Extended_Pictographic:]",
    "IN_DICTIONARY": "[[:Han:][:Hiragana:][:WB=Katakana:][:lb=SA:]]",
    "MAY_COMPOSE": "[:^NFC_QC=Yes:]",
    "IS_NONSTARTER": "[:^ccc=0:]",
    "IS_CASED": "[:Cased:]",
    "IGNORES_CASE": "[:Case_Ignorable:]",
    "ENDS_SENTENCE": "[:Sentence_Terminal:]",
    "IS_JOINER": "[:Join_Control:]",
}
KIND_BITS = 5
CODE_POINTS = range(0x110000)

_LIBRARY = next((Path(icu4py.breakers.__file__).parents[1] / "icu4py.libs").glob("libicuuc*"))
_icu = ctypes.CDLL(str(_LIBRARY))


def call(name: str, *arguments: object, returns: type = ctypes.c_int) -> int:
    """Call a function of ICU, whose symbols end in its major version."""
    function = getattr(_icu, f"{name}_{icu4py.icu_version_info[0]}")
    function.restype = returns
    return function(*arguments)


def members(pattern: str) -> Iterable[int]:
    """Yield the code points of a UnicodeSet."""
    status, first, last = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    arguments = (pattern.encode("utf-16-le"), len(pattern), ctypes.byref(status))
    found = ctypes.c_void_p(call("uset_openPattern", *arguments, returns=ctypes.c_void_p))
    assert status.value <= 0, pattern
    for item in range(call("uset_getItemCount", found)):
        ends = (ctypes.byref(first), ctypes.byref(last))
        call("uset_getItem", found, item, *ends, None, 0, ctypes.byref(status))
        yield from range(first.value, last.value + 1)


def property_ranges() -> list[tuple[int, int]]:
    """Return the first code point and the properties of each range."""
    values = [0] * len(CODE_POINTS)
    for number, pattern in reversed(list(enumerate(KINDS.values()))[1:]):
        for code in members(pattern):
            values[code] = number
    for bit, pattern in enumerate(FLAGS.values(), KIND_BITS):
        for code in members(pattern):
            values[code] |= 1 << bit
    return [(next(codes), value) for value, codes in groupby(CODE_POINTS, values.__getitem__)]


def decompositions() -> tuple[list[tuple[int, ...]], list[tuple[int, ...]]]:
    """Return two tables for NFC: the decompositions as (character, first part, second part or 0),
    and the compositions as (first part, second part, character)."""
    status, room = ctypes.byref(ctypes.c_int()), ctypes.create_string_buffer(16)
    nfc = ctypes.c_void_p(call("unorm2_getNFCInstance", status, returns=ctypes.c_void_p))
    rows = []
    for code in members(r"[[:NFD_QC=No:]-[\uAC00-\uD7A3]]"):
        size = call("unorm2_getRawDecomposition", nfc, code, room, 8, status)
        rows.append((code, *map(ord, room.raw[: 2 * size].decode("utf-16-le")), 0)[:3])
    pairs = [(a, b, code) for code, a, b in rows if call("unorm2_composePair", nfc, a, b) == code]
    return rows, sorted(pairs)


def table(name: str, comment: str, rows: Iterable[tuple[int, ...]]) -> str:
    """Return a C array in which each row is one number, with 21 bits for each of its fields."""
    numbers = (sum(field << 21 * at for at, field in enumerate(reversed(row))) for row in rows)
    lines = textwrap.fill(" ".join(f"{number:#x}," for number in numbers), 120)
    return f"/* {comment} */\nstatic const uint64_t {name}[] = {{\n{lines.replace(' ', '')}\n}};\n"


def main() -> None:
    version = ctypes.create_string_buffer(4)
    call("u_getUnicodeVersion", version)
    parts, pairs = decompositions()
    classes = [
        (code, call("u_getCombiningClass", code, returns=ctypes.c_uint8))
        for code in members(FLAGS["IS_NONSTARTER"])
    ]
    lower = [(code, call("u_tolower", code)) for code in members("[:Changes_When_Lowercased:]")]
    flags = "".join(f"    {name} = 1 << {bit},\n" for bit, name in enumerate(FLAGS, KIND_BITS))
    kinds = "".join(f"    KIND_{name},\n" for name in KINDS)
    sections = [
        "/* Generated by ext/words/make_unicode_words.py: do not edit. Each row of a table is one\n"
        " * number with fields of 21 bits, and rows ascend. */\n"
        "#ifndef ENGINE_UNICODE_WORDS_H\n#define ENGINE_UNICODE_WORDS_H\n#include <stdint.h>\n",
        f'#define UNICODE_VERSION "{version.raw[0]}.{version.raw[1]}"\n',
        f"enum {{\n{kinds}    KIND_MASK = {(1 << KIND_BITS) - 1},\n{flags}}};\n",
        table("property_ranges", "First character of a range, properties.", property_ranges()),
        table("combining_classes", "Character, canonical combining class.", classes),
        table("decompositions", "Character, its first part, its second part or 0.", parts),
        table("compositions", "First part, second part, character.", pairs),
        table("lower_cases", "Character, its simple lower case.", lower),
        "#endif\n",
    ]
    Path("ext/words/unicode_words.h").write_text("\n".join(sections), encoding="ascii")


if __name__ == "__main__":
    main()
