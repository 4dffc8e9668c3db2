"""Marks the cold code in the C files that Cython writes, so that the compiler does not optimize it.

Optimizing takes three quarters of the compiler's time, and most generated code runs once or never:
it creates a module, raises an error or releases references after one. `functions.toml` names the
cold functions of each module. Everything else is optimized, as are all functions in C headers.

The marks never change what the code does. If a later version of Cython writes C that the patterns
here do not match, the build only gets slower.
"""

from __future__ import annotations

import re
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

# The attribute `cold` is not used: with it, the compiler would optimize for size even the hot loops
# that a cold function calls.
PRELUDE = """\
#ifdef __clang__
#define UNOPTIMIZED __attribute__((optnone))
#else
#define UNOPTIMIZED __attribute__((optimize("O0")))
#endif
#define CYTHON_SMALL_CODE UNOPTIMIZED
#define COLD_XDECREF(object) Py_DecRef((PyObject *)(object))
"""
CALLS = "(calls)"
DECLARATION = re.compile(r"^static (?=[\w *]*?\b(__[pP]yx_\w+)\()", re.MULTILINE)
COLD_HELPER = re.compile(
    r"__Pyx_+(AddTraceback|CreateCode|PyCode_New|Import|Export|Fetch(Common|Shared)|VerifyCached"
    r"|GetBuiltinName|NonPyLong|Raise[A-Z]|Reject|WriteUnraisable|\w*Vtable|PyType_Ready|Py3"
    r"|validate_bases|CalculateMetaclass|PEP560|setup_reduce|PyNumber_LongWrong|check_binary"
    r"|Coroutine_(Throw|Close|[gs]et_)|Generator_Replace|CyFunction_([gs]et_|init_|repr|reduce)"
    r"|PyObject_Compare(FloatInt|IntFloat)|PyObject_GetItem_Slow)"
    r"|__pyx_(\w+_code_object|fatalerror|\w+__del__$|\w+__defaults__$)"
)
HOT_SUPPORT = re.compile(
    r"BufFmt|ValidateAndInit|init_memviewslice|__pyx_check_|verify_contig|Keyword|KwValue|KwargsAs"
    r"|tp_\w+_memoryview$|memoryview_(new|check)$|__cinit__|__dealloc__|Py_XDEC|NewRef|IsTrue"
    r"|PyLong_(As|From)|PyBool|FastCall|Vectorcall|TypeTest|IsSubtype|__Pyx_Raise$|Unicode_Join"
    r"|AllocateExtensionType"
)
"""Hot functions of Cython's shared module: for keywords, exceptions, f-strings and memory views."""
CALL_HELPER = re.compile(r"__pyx_(pw|tp|[gs]etprop)_|__Pyx_Call(NewInit|Tp)")
ERROR_CLEANUP = re.compile(r"_error:;\n(?: *__Pyx_XDECREF\(__pyx_t_.*\n)+")
SELF_IS_NONE = "unlikely(((PyObject *)__pyx_v_self) == Py_None)"
"""The test that Cython's directive `nonecheck` puts before each use of an attribute of `self`."""


def cold_patterns(module: str) -> list[str]:
    """Return the entries of `functions.toml` for a module."""
    found = tomllib.loads(Path(__file__).with_name("functions.toml").read_text())
    for name in module.split("."):
        found = found.get(name, {})
    return (found or "").split()


def matches(symbol: str, module: str, pattern: str) -> bool:
    """Return whether a C function was generated for a function that fits the pattern."""
    if pattern == CALLS:
        return bool(CALL_HELPER.match(symbol))
    prefix = "_".join([f"{len(name)}{name}" for name in module.split(".")])
    # Example: __pyx_pf_6engine_7kernels_5words_9WordTable_4count is `WordTable.count`. Cython adds
    # the 4 only to make the symbol unique.
    found = re.fullmatch(rf"__pyx_(?:pw|pf|f)_{prefix}_\d*(?:(_?[A-Z][^_]*)_\d*)?(\w+)", symbol)
    return bool(found) and fnmatchcase(".".join(filter(None, found.groups())), pattern)


def mark_cold_code(module: str, code: str) -> str:
    """Return the C code of a module with its cold parts marked."""
    patterns, is_support = cold_patterns(module), module.endswith(".cython_support")
    cold = {
        symbol
        for symbol in set(DECLARATION.findall(code))
        if COLD_HELPER.match(symbol)
        or (is_support and not HOT_SUPPORT.search(symbol))
        or any(matches(symbol, module, pattern) for pattern in patterns)
    }

    def marked(declaration: re.Match[str]) -> str:
        return f"{declaration[0]}UNOPTIMIZED " if declaration[1] in cold else declaration[0]

    code = DECLARATION.sub(marked, code)
    code = ERROR_CLEANUP.sub(lambda found: found[0].replace("__Pyx_XDECREF", "COLD_XDECREF"), code)
    return PRELUDE + code.replace(SELF_IS_NONE, "0")


def write_marked(module: str, source: str) -> str:
    """Write a copy of the C file `source` with its cold code marked, and return the copy's path. A
    copy that is up to date is not written again."""
    marked = Path(source).with_suffix(".marked.c")
    code = mark_cold_code(module, Path(source).read_text("utf-8"))
    if not marked.exists() or marked.read_text("utf-8") != code:
        marked.write_text(code, "utf-8")
    return str(marked)
