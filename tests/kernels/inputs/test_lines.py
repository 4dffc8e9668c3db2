"""The line kernel at each instruction set, compared with plain Python."""

import ctypes
import io
import mmap
import shutil
from itertools import product
from random import Random

import pytest
from code_rules import ROOT, include_flags
from support import ci_or_full, run

from engine.kernels.lines import LineFilter, count_lines, is_utf8, isa_levels

ARM_TOOLS = COMPILER, EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"
each_level = pytest.mark.parametrize("isa", isa_levels())
BOUNDARY_BYTES = bytes.fromhex("00 7f 80 8f 90 9f a0 bf c0 c1 c2 df e0 e1 ed ef f0 f1 f4 f5 ff")


def decodes(data):
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


@pytest.fixture(scope="module")
def fenced():
    """A function that yields its bytes at both ends of a page whose neighbours are unreadable."""
    page = mmap.PAGESIZE
    memory = mmap.mmap(-1, 3 * page)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    for fence in (address, address + 2 * page):
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(fence), ctypes.c_size_t(page), 0) == 0

    def place(data):
        for start in (page, 2 * page - len(data)):
            memory[start : start + len(data)] = data
            yield memoryview(memory)[start : start + len(data)].toreadonly()

    return place


@each_level
def test_line_feeds_are_counted_at_every_size(isa, fenced):
    rng = Random(1)
    for size in range(400):
        data = bytes(rng.choices(b"\n\n\r\x8aa\0", k=size))
        for view in fenced(data):
            assert count_lines(view, isa=isa) == data.count(b"\n")


@each_level
def test_counters_do_not_overflow(isa):
    assert count_lines(b"\n" * 1_000_003, isa=isa) == 1_000_003


@each_level
@pytest.mark.parametrize("before", [0, 126, 254, 255])
def test_every_kind_of_sequence_is_checked_like_the_decoder(isa, before):
    for start in product(BOUNDARY_BYTES, repeat=3):
        for end in (b"", b"\x80", b"\x80" + b"a" * 300, b"a" * 300):
            data = b"a" * before + bytes(start) + end
            assert is_utf8(data, isa=isa) is decodes(data), data


@each_level
def test_every_lead_and_next_nibble_is_checked_like_the_decoder(isa):
    for pair, trails in product(product(range(256), range(0, 256, 15)), range(3)):
        data = b"a" * 150 + bytes(pair) + b"\x80" * trails + b"a" * 150
        assert is_utf8(data, isa=isa) is decodes(data), data


@each_level
def test_cut_and_damaged_text_is_checked_like_the_decoder(isa, fenced):
    rng = Random(2)
    for _ in range(ci_or_full(3000, 100_000)):
        text = "".join(rng.choices(["a", "b" * 130, "é", "€", "😀"], k=rng.randrange(20)))
        data = bytearray(text.encode()[: rng.randrange(600)])
        if data and rng.random() < 0.5:
            data[rng.randrange(len(data))] = rng.choice(BOUNDARY_BYTES)
        for view in fenced(data):
            assert is_utf8(view, isa=isa) is decodes(data), data


def reference_select(literals, ignore_case, data):
    fold = bytes.lower if ignore_case else bytes
    literals = [fold(literal) for literal in literals]
    return b"".join(line for line in io.BytesIO(data) if any(map(fold(line).count, literals)))


def random_case(rng):
    """Return literals, `ignore_case`, and less than a page of text with many near matches."""
    alphabet = rng.choice([b"ab", b"abAB\r\n", b"azAZ@[`{\xc1\xe1\0", bytes(range(256))])
    shortest = rng.choice([1, 2, 4, 8, 20])
    literals = [
        bytes(rng.choices(alphabet, k=shortest + rng.randrange(5)))
        for _ in range(rng.choice([1, 1, 2, 3, 8, 9, 40]))
    ]
    parts = []
    for literal in rng.choices(literals, k=rng.randrange(40)):
        cut = rng.randrange(len(literal))
        near = [literal, literal.swapcase(), literal[:cut], literal[cut:]]
        parts.append(rng.choice([*near, b"\n", b"\n", b"-" * rng.randrange(100)]))
    return literals, rng.random() < 0.5, b"".join(parts)


@each_level
def test_random_literals_select_like_the_reference(isa, fenced):
    rng = Random(3)
    for _ in range(ci_or_full(1300, 200_000)):
        literals, ignore_case, data = case = random_case(rng)
        select = LineFilter(literals, ignore_case, isa=isa).select
        for view in fenced(data):
            assert select(view) == reference_select(*case), case


@each_level
@pytest.mark.parametrize("literal", [b"q", b"needle", b"e" * 15 + b"Q", b"e" * 100])
def test_literal_is_found_at_every_position(isa, literal, fenced):
    select = LineFilter([literal], False, isa=isa).select
    for before, after in product(range(150), [0, 1, 63, 64, 79, 80, 81, 200]):
        line = b"-" * before + literal + b"-" * after
        for view in fenced(b"\n" + line):
            assert select(view) == line


@each_level
@pytest.mark.parametrize("alphabet", [b"etaoinsh", b"QXZJKVWY"])
def test_thousands_of_literals_select_like_the_reference(isa, alphabet):
    rng = Random(4)
    literals = [bytes(rng.choices(alphabet, k=rng.randrange(5, 9))) for _ in range(3001)]
    data = bytes(rng.choices(alphabet + b"\n", k=5000)) + b"\n" + max(literals)
    expected = reference_select(literals, False, data)
    assert LineFilter(literals, False, isa=isa).select(data) == expected


@each_level
def test_near_matches_at_every_position_take_linear_time(isa):
    """Comparing the literal at each position would take hours."""
    literal, line = b"a" * 500_000 + b"b", b"a" * 8_000_000
    assert LineFilter([literal], False, isa=isa).select(line + b"\n" + literal) == literal


@pytest.mark.parametrize("ignore_case", [False, True])
@pytest.mark.parametrize("literals", [[], [b""], [b"x", b""], [b"\n"], [b"a\n"], [b"a\nB"]])
def test_empty_literals_and_line_feeds(literals, ignore_case):
    for data in (b"", b"\n", b"a\nB\r\n\n" * 50 + b"A"):
        expected = reference_select(literals, ignore_case, data)
        assert LineFilter(literals, ignore_case).select(data) == expected


@pytest.mark.parametrize("literals", [["text"], b"bytes", [None]])
def test_other_literals_than_bytes_are_refused(literals):
    with pytest.raises(TypeError):
        LineFilter(literals, False)


@pytest.mark.parametrize("function", [count_lines, is_utf8, LineFilter([b"a"], False).select])
def test_other_than_contiguous_bytes_are_refused(function):
    with pytest.raises(TypeError):
        function("text")
    with pytest.raises(BufferError):
        function(memoryview(b"abcd")[::2])


@pytest.mark.skipif(not all(map(shutil.which, ARM_TOOLS)), reason=f"needs {ARM_TOOLS}")
def test_arm_agrees_with_the_reference(tmp_path):
    source = str(ROOT / "tests/kernels/inputs/line_driver.c")
    driver, text = str(tmp_path / "driver"), tmp_path / "text"
    built = run([COMPILER, "-O3", "-static", *include_flags("inputs"), source, "-o", driver])
    assert built.code == 0, built.err
    rng = Random(5)
    words = sorted({"".join(rng.choices("abcdeé", k=6)) for _ in range(100)})
    lines = "".join(" ".join(rng.sample(words, rng.randrange(5))) + "\n" for _ in range(2000))
    for count, end in ((1, b""), (12, b"\xc3")):
        literals, data = words[:count], lines.encode() + end
        text.write_bytes(data)
        selected = reference_select(map(str.encode, literals), False, data).decode()
        printed = run([EMULATOR, driver, str(text), *literals]).out
        assert printed == f"neon 2000 {decodes(data):d}\n{selected}"
