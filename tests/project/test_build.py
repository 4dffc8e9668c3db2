"""Cold code is marked in the C files of this Cython, and a step of the build reports failures."""

import re
import sys
import tomllib
from runpy import run_path
from types import SimpleNamespace

import pytest
from code_rules import ROOT
from support import run

mark = SimpleNamespace(**run_path(str(ROOT / "ext/cold/mark.py")))


def modules_in(table, prefix=""):
    for name, value in table.items():
        is_module = isinstance(value, str)
        yield from [prefix + name] if is_module else modules_in(value, f"{prefix}{name}.")


def generated(module):
    pattern = module.replace("engine.kernels", "ext.*").replace(".", "/")
    (path,) = ROOT.glob(f"build/cython/{pattern}.c")
    return path.read_text()


@pytest.mark.parametrize(
    "module", [*modules_in(tomllib.loads((ROOT / "ext/cold/functions.toml").read_text()))]
)
def test_each_cold_pattern_names_a_function(module):
    symbols = set(mark.DECLARATION.findall(generated(module)))
    for pattern in mark.cold_patterns(module):
        assert any(mark.matches(symbol, module, pattern) for symbol in symbols), pattern


def test_only_cold_functions_are_marked():
    code = mark.mark_cold_code("engine.kernels.words", generated("engine.kernels.words"))
    marked = " ".join(re.findall(r"static UNOPTIMIZED .*?(\w+)\(", code))
    assert "find_level" in marked
    assert "__Pyx_AddTraceback" in marked
    assert "COLD_XDECREF(__pyx_t_" in code
    assert "find_words" not in marked
    assert "WordTable__count" not in marked


@pytest.mark.parametrize("code", [0, 3])
def test_step_shows_the_output_of_a_tool_only_if_it_fails(code):
    lines = "building 'engine.kernels.words' extension\nWARNING: noise\n"
    tool = [sys.executable, "-c", f"print(end={lines!r}); raise SystemExit({code})"]
    ran = run([sys.executable, ROOT / ".ci/step.py", "Building", *tool])
    assert ran == (code, "Building\n  compiling: words\n", lines if code else "")
