"""Lazy constants, memo tables and statistics permit snapshots; state that resembles them does
not."""

import sys

import pytest

from engine.replicated.definition import load_class
from engine.replicated.outside_state import OutsideState

pytestmark = pytest.mark.usefixtures("only_new_modules_watched")

APP = """
import collections, heapq, itertools, re, threading
from engine.replicated import command

KEPT, IS_KEPT, lock = {initial}, False, threading.Lock()

def kept_value(word=""):
    global KEPT, IS_KEPT
    {helper}

class App:
    SHARED_BY_CLASS = None

    @command
    def run(self, word):
        global KEPT
        {command}
"""
LOOK_UP = "return word in kept_value()"
BY_KEY = "return kept_value(word)"


def lazy(value):
    return f"if KEPT is None: KEPT = {value}\nreturn KEPT"


HARMLESS = {
    "frozen": (None, lazy("frozenset('ab')"), "self.words = kept_value()"),
    "set": (None, lazy("{word for word in 'ab'}"), LOOK_UP),
    "local": (None, lazy("['a']"), "words = kept_value()\nreturn [w + word for w in words]"),
    "nested": (None, lazy("{'a': [1]}"), "return sum(kept_value().get(word, ()))"),
    "patterns": (None, lazy("[re.compile('a')]"), "return bool(kept_value()[0].match(word))"),
    "filled": ("{}", "if not KEPT:\n  for n in 'ab': KEPT[n] = len(KEPT)\nreturn KEPT", LOOK_UP),
    "early return": (None, "if KEPT is not None: return KEPT\nKEPT = ['a']\nreturn KEPT", LOOK_UP),
    "lock": (
        None,
        "if KEPT is None:\n  with lock:\n    if KEPT is None: KEPT = 'ab'\nreturn KEPT",
        LOOK_UP,
    ),
    "flag": ("[]", "if not IS_KEPT: KEPT.append('a'); IS_KEPT = True", "kept_value(); KEPT[0]"),
    "class attribute": (
        None,
        "pass",
        "if not self.SHARED_BY_CLASS: type(self).SHARED_BY_CLASS = 'a'\nself.SHARED_BY_CLASS",
    ),
    "function attribute": (
        None,
        "if not hasattr(kept_value, 'ITS'): kept_value.ITS = 'a'\nreturn kept_value.ITS",
        LOOK_UP,
    ),
    "memo": ("{}", "if word not in KEPT: KEPT[word] = word.upper()\nreturn KEPT[word]", BY_KEY),
    "memo with try": (
        "{}",
        "try: return KEPT[word]\nexcept KeyError: KEPT[word] = 1\nreturn KEPT[word]",
        BY_KEY,
    ),
    "statistic": (0, "pass", "KEPT += 1; print(f'{KEPT} calls')"),
}
STATE = {
    "first argument": (None, lazy("word"), BY_KEY),
    "through a local": (None, f"copy = word\n{lazy('copy')}", BY_KEY),
    "from self": (None, "pass", "self.last = word\nif KEPT is None: KEPT = self.last"),
    "from a closure": (None, "pass", "def f():\n  global KEPT\n  if not KEPT: KEPT = word\nf()"),
    "first call": (None, "if KEPT is None: KEPT = 1; return 'first'", BY_KEY),
    "bonus": (None, "bonus = 0\nif KEPT is None: KEPT = bonus = 1\nreturn bonus", BY_KEY),
    "read before": (None, lazy("1"), "before = KEPT; kept_value(); return before"),
    "built at times": (None, lazy("1"), "if word: kept_value()\nreturn KEPT"),
    "two values": (None, lazy("1"), "if word: kept_value()\nif KEPT is None: KEPT = 2"),
    "assigned later": (None, lazy("1"), "kept_value(); KEPT = word"),
    "registry": (None, lazy("{}"), "kept_value()[word] = 1"),
    "alias": (None, lazy("[]"), "words = kept_value(); words += [word]"),
    "inner list": (None, lazy("([],)"), "kept_value()[0].append(word)"),
    "items": (None, lazy("{1: []}"), "for _, one in kept_value().items(): one.append(word)"),
    "passed on": (None, lazy("[]"), "heapq.heappush(kept_value(), word)"),
    "iterator": (None, lazy("itertools.count()"), "for n in kept_value(): return n"),
    "defaultdict": (None, lazy("collections.defaultdict(int)"), "kept_value()[word]"),
    "ids": ("{}", "if word not in KEPT: KEPT[word] = len(KEPT)\nreturn KEPT[word]", BY_KEY),
    "seen": ("{}", "if word not in KEPT: KEPT[word] = 1\nreturn len(KEPT)", BY_KEY),
    "duplicate": ("{}", "if word in KEPT: return False\nKEPT[word] = 1\nreturn True", BY_KEY),
    "constant guard": (0, "if not IS_KEPT: KEPT += 1\nreturn KEPT", BY_KEY),
    "counter": (0, "KEPT += 1; return KEPT", BY_KEY),
    "counter in an argument": (0, "pass", "KEPT += 1; print(self.__dict__.update(n=KEPT))"),
    "counter in a file": (0, "pass", "KEPT += 1; print(KEPT, file=word and None)"),
    "own log": (0, "pass", "def log(n): self.n = n\nKEPT += 1; log(KEPT)"),
    "own index": (None, lazy("[]"), "def index(all): all.append(word)\nindex(kept_value())"),
    "counter in self": (0, "pass", "self.log = [].append; KEPT += 1; self.log(KEPT)"),
}


def changes_by(folder, initial, helper, command):
    """Return the changes that prevent a snapshot after one call."""
    helper, command = helper.replace("\n", "\n    "), command.replace("\n", "\n        ")
    path = folder / f"{folder.name}.py"
    path.write_text(APP.format(initial=initial, helper=helper, command=command))
    definition = load_class(f"{path}:App")
    try:
        outside = OutsideState(definition)
        definition.create().run("a")
        return outside.changes()
    finally:
        del sys.modules[definition.cls.__module__]  # the next case has the same names


@pytest.mark.parametrize("case", HARMLESS)
def test_harmless_variable_permits_snapshots(tmp_path, case):
    assert changes_by(tmp_path, *HARMLESS[case]) == []


@pytest.mark.parametrize("case", STATE)
def test_state_that_resembles_one_prevents_snapshots(tmp_path, case):
    assert changes_by(tmp_path, *STATE[case]) == ["the global variable KEPT"]
