"""The words of `--stop-words`: those of a file, or the function words of a language."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from runpy import run_path

from engine.bounded_input import parse_json
from engine.errors import NotFoundError, UsageError
from engine.extras import install_advice
from engine.mapreduce.apps.list_files import read_list_file
from engine.mapreduce.apps.text_job import BOUNDARY_RULES

BYTES_MAX = 4 << 20
_LANGUAGES = {
    "stopwords": "english hindi turkish",
    "bm25s": """chinese danish dutch french german italian korean norwegian portuguese russian
        spanish swedish""",
}
_PACKAGES = {name: package for package, names in _LANGUAGES.items() for name in names.split()}
"""Maps each language to the package that its stop words come from.

Two packages are needed. The English list of `bm25s` has parts of contractions, such as "don" and
"won", and most other lists of `stopwords` lack the commonest words.
"""


def find_stop_words(
    name: str, split: Callable[[str], list[str]], rule: str, elisions: Iterable[str] = ()
) -> frozenset[str]:
    """Return the stop words for one `--stop-words NAME`, where NAME is a file or else a language.

    `split` finds the words of a text as the job does, by the rule named `rule`. The list of a
    language is extended by `elisions`, such as `l'`. Raises an EngineError.
    """
    if name.isascii() and name.isalpha() and (os.path.isdir(name) or not os.path.exists(name)):
        # A word that the rule splits, such as "so-called", must not remove its parts.
        listed = [*_list_of(name), *elisions]
        entries = [split(entry) for word in listed for entry in {word, word.capitalize()}]
        if rule in BOUNDARY_RULES:
            entries = [words for words in entries if len(words) == 1]
        found = [word for words in entries for word in words]
    elif not (found := split(read_stop_words(name))):
        raise UsageError(f"--stop-words {name}: has no words; write one in each line.")
    apostrophes = (word.replace(*pair) for word in found for pair in ("'’", "’'"))
    return frozenset(apostrophes)


def _list_of(language: str) -> list[str]:
    """Return the function words of a language."""
    problem, name = f"--stop-words {language}: no such file", language.lower()
    if name not in _PACKAGES:
        known = ", ".join(sorted(_PACKAGES))
        advice = f"name a text file with the words to leave out, or one of {known}"
        raise NotFoundError(f"{problem} or language; {advice}.")
    if (spec := find_spec(_PACKAGES[name])) is None or spec.origin is None:
        need = f"the list of that language needs the package {_PACKAGES[name]}"
        raise NotFoundError(f"{problem}, and {need}; {install_advice('text')}")
    if spec.name == "stopwords":
        return list(import_module("stopwords").get_stopwords(name))
    # The package itself would import NumPy, which starts threads before workers are forked.
    lists = run_path(os.path.join(os.path.dirname(spec.origin), "stopwords.py"))
    return list(lists[f"STOPWORDS_{name.upper()}"])


def read_stop_words(path: str) -> str:
    """Return the text of a list of words, without the comments that begin with # or |.

    The file may be a JSON list. Raises an EngineError.
    """
    text = read_list_file("--stop-words", path, BYTES_MAX, "the words to leave out")
    if text.lstrip().startswith("["):
        with suppress(ValueError, TypeError):
            return "\n".join(parse_json(text.encode()))
    return re.sub(r"[#|].*", "", text)
