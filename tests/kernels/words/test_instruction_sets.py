"""The word and CRC32C kernels on other processors, emulated by QEMU, and whole jobs at each level.

`test_words.py` tests the levels of this computer in depth. QEMU does not emulate AVX-512, so those
levels run only on a processor that has it.
"""

import json
import platform
import random
import shutil
import sys
from collections import Counter

import pytest
from code_rules import ROOT, include_flags
from support import IN_CI, engine, run
from words_reference import (
    ATTEMPT,
    JOB,
    SPECIMENS,
    TASK,
    marked_text,
    random_text,
    read_segment,
    reference_counts,
    reference_crc32c,
    script_text,
)

from engine.kernels.words import isa_levels

on_x86_linux = pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"), reason="needs Linux on x86-64"
)

COUNT_WITH_THE_BEST_LEVEL = f"""
import json, sys
from engine.kernels.words import WordTable, isa_levels
table = WordTable(1, 64 << 20)
table.count(sys.argv[1], 0, 1 << 30)
with open(sys.argv[2], "wb") as run:
    table.write_section(run.fileno(), 0, {JOB}, {TASK}, {ATTEMPT})
print(json.dumps([table.isa, isa_levels()]))
"""


def tool(name, package):
    """Return the path of a program. If it is missing, the test is skipped, or fails in CI."""
    if not (path := shutil.which(name)):
        (pytest.fail if IN_CI else pytest.skip)(f"{name} is missing: apt install {package}")
    return path


def output_of(*command):
    ran = run(list(map(str, command)))
    assert ran.code == 0, ran.err
    return ran.out


def build_driver(compiler, folder, *flags):
    source, driver = ROOT / "tests/kernels/words/word_count_driver.c", folder / "driver"
    identity = [f"-DJOB={JOB}", f"-DTASK={TASK}", f"-DATTEMPT={ATTEMPT}"]
    flags = ["-fno-strict-aliasing", *include_flags("words"), *identity, *flags]
    output_of(compiler, *flags, source, "-o", driver)
    return driver


def counts_in(section):
    return Counter(dict(read_segment(section.read_bytes(), 0)))


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    """A file with each specimen at each offset of a block, every byte, blocks with 64 edges, and
    enough words for the tables to grow."""
    rng, data = random.Random("levels"), bytearray()
    for offset in range(64):
        for specimen in SPECIMENS:
            data += b"-" * ((offset - len(data)) % 64) + specimen
    data += b"".join(b"x%cy " % byte for byte in range(256)) + b"a b " * 2000
    data += b" ".join(bytes(rng.choices(b"abcZ", k=rng.randrange(1, 20))) for _ in range(8000))
    data += random_text(rng, 2000) + marked_text(rng, 2000) + script_text(rng, 60)
    path = tmp_path_factory.mktemp("levels") / "text"
    path.write_bytes(data)
    return path


@pytest.fixture(scope="module")
def arm_driver(tmp_path_factory):
    compiler = tool("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu libc6-dev-arm64-cross")
    emulator = tool("qemu-aarch64", "qemu-user")
    return emulator, build_driver(compiler, tmp_path_factory.mktemp("arm"), "-O3", "-static")


def check_level(driver, level, text, section):
    for rule, fold, chunk in (("marks", False, 0), ("marks", False, 61), ("letters", True, 1000)):
        output_of(*driver, "count", level, rule, int(fold), chunk, text, section)
        assert counts_in(section) == reference_counts(text.read_bytes(), fold=fold, rule=rule)


@on_x86_linux
def test_arm_chooses_neon_and_the_crc_instruction(arm_driver):
    assert output_of(*arm_driver, "levels").split() == ["portable", "neon", "instruction"]


@on_x86_linux
@pytest.mark.parametrize("level", ["portable", "neon"])
def test_arm_counts_like_the_reference(arm_driver, level, text, tmp_path):
    check_level(arm_driver, level, text, tmp_path / "section")


@on_x86_linux
def test_arm_sums_like_the_reference(arm_driver, tmp_path):
    data, path = random.Random("sums").randbytes(10_000), tmp_path / "data"
    path.write_bytes(data)
    sizes = [*range(20), 3071, 3072, 3073, 9999 - 2]  # three lanes have 3072 bytes
    lines = output_of(*arm_driver, "crc", path, *sizes).splitlines()
    for size, line in zip(sizes, lines, strict=True):
        expected = [reference_crc32c(data[at : at + size]) for at in (0, 0, 0, 1, 2)]
        assert list(map(int, line.split())) == expected, size


@on_x86_linux
@pytest.mark.parametrize(
    ("processor", "levels"),
    [
        ("core2duo", ["portable", "sse2"]),
        ("SandyBridge", ["portable", "sse2", "sse4.2"]),
        ("Haswell", ["portable", "sse2", "sse4.2", "avx2"]),
    ],
)
def test_built_kernel_chooses_the_level_of_an_older_processor(processor, levels, text, tmp_path):
    python = [tool("qemu-x86_64", "qemu-user"), "-cpu", processor, sys.executable]
    if run([*python, "-S", "-c", ""]).code:
        pytest.skip("this Python was built for a newer processor")
    printed = output_of(*python, "-c", COUNT_WITH_THE_BEST_LEVEL, text, tmp_path / "section")
    assert json.loads(printed) == [levels[-1], levels]
    assert counts_in(tmp_path / "section") == reference_counts(text.read_bytes())


@on_x86_linux
def test_levels_follow_the_flags_of_this_processor():
    with open("/proc/cpuinfo") as file:
        flags = set(file.read().split())
    assert ("avx2" in isa_levels()) == (flags >= {"avx2", "bmi1", "bmi2"})
    assert ("avx512" in isa_levels()) == (flags >= {"avx512bw", "avx512vl"})
    assert ("avx512vbmi2" in isa_levels()) == ("avx512_vbmi2" in flags)


@pytest.mark.skipif(isa_levels()[-1] != "avx512", reason="needs AVX-512 without VBMI2")
def test_vbmi2_level_with_its_instruction_emulated(text, tmp_path):
    driver = build_driver(tool("gcc", "gcc"), tmp_path, "-O0", "-DEMULATE_VBMI2")
    check_level([driver], "avx512vbmi2", text, tmp_path / "section")


@pytest.mark.parametrize("level", isa_levels())
def test_command_counts_like_the_reference(level, text, tmp_path):
    out = tmp_path / "out"
    flags = ["--isa", level, "--encoding", "utf-8", "--out", str(out)]  # it resembles UTF-16
    ran = engine("mr", "run", "wordcount", str(text), "--replace-invalid", *flags)
    assert ran.code == 0, ran.err
    lines = [line.split(b" ") for p in out.glob("mr-out-*") for line in p.read_bytes().splitlines()]
    expected = reference_counts(text.read_bytes())
    assert sorted((word, int(count)) for word, count in lines) == sorted(expected.items())
