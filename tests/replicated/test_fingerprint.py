"""Which changes of a class are allowed, and how a class is found and checked."""

import sys
from itertools import count

import pytest

from engine.errors import EngineError
from engine.replicated.definition import load_class
from engine.replicated.fingerprint import ReachedCode

SOURCE = """
from engine.replicated import command, query
from math import floor
import class_rates
from class_rates import rounded

LIMITS = {"a": 1}
LIMITS.update(b=2)
UNUSED = 1

def fee(amount):
    return floor(amount * class_rates.RATE)

class Base:
    def check(self, amount):
        assert amount < LIMITS.get("a")

class Shop(Base):
    margin = 2

    def __init__(self):
        self.total = 0

    @command
    def buy(self, amount):
        self.check(amount)
        self.total += rounded(fee(amount)) + self.margin + self.bonus()

    @query
    def bonus(self):
        return 3

    @query
    def get(self):
        return self.total + 4
"""
RATES = "RATE = 5\nOTHER = 6\ndef rounded(x):\n    return x + DIGITS\nDIGITS = 7\n"
NEW_METHOD = "    margin = 2\n"
numbers = count()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that writes a class and its helper module, and loads it."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load(source, rates=RATES, name="Shop"):
        sys.modules.pop("class_rates", None)
        (tmp_path / "class_rates.py").write_text(rates)
        path = tmp_path / f"shop_{next(numbers)}.py"
        path.write_text(source)
        sys.path_importer_cache.pop(str(tmp_path), None)
        return load_class(f"{path}:{name}")

    return load


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("total + 4", "total + 5", ""),
        ("UNUSED = 1", "UNUSED = 2  # a comment", ""),
        ("OTHER = 6", "OTHER = 7", ""),
        ("import floor", "import ceil, floor", ""),
        ("buy(self, amount):", 'buy(self, amount: int) -> None:\n        "Buy."\n', ""),
        (NEW_METHOD, NEW_METHOD + "    @command\n    def clear(self): self.total = 0\n", ""),
        (NEW_METHOD, NEW_METHOD + "    def __repr__(self): return 'shop'\n", ""),
        ("total +=", "total -=", "Shop.buy"),
        ("total = 0", "total = 1", "Shop.__init__"),
        ("margin = 2", "margin = 3", "Shop.margin"),
        ("return 3", "return 4", "Shop.bonus"),
        ("amount <", "amount <=", "Base.check"),
        ("amount * class", "amount + class", "fee"),
        ("import floor", "import ceil as floor", "floor"),
        ("b=2", "b=3", "LIMITS"),
        ("RATE = 5", "RATE = 6", "class_rates.RATE"),
        ("DIGITS = 7", "DIGITS = 8", "class_rates.DIGITS"),
        (NEW_METHOD, NEW_METHOD + "    def check(self, amount): pass\n", "Shop.check"),
        (NEW_METHOD, NEW_METHOD + "    def __getattr__(self, n): return 0\n", "special methods"),
        ("@command\n    def buy", "@command\n    def purchase", "Shop.buy"),
    ],
)
def test_change_is_refused_if_a_command_depends_on_it(load, old, new, named):
    assert old in SOURCE + RATES
    before = ReachedCode(load(SOURCE)).fingerprint()
    after = ReachedCode(load(SOURCE.replace(old, new), RATES.replace(old, new))).fingerprint()
    changes = after.changes_since(before)
    assert named in changes
    assert bool(changes) == bool(named)


def test_checksum_is_the_same_in_every_python(load):
    assert ReachedCode(load(SOURCE)).fingerprint().parts["Shop.buy"] == "191c15d971c50066"


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("class Shop", "class Other", "has no class Shop"),
        ("UNUSED = 1", "1 / 0", r"failed at shop_\d+.py:9: ZeroDivisionError"),
        ("UNUSED = 1", "raise SystemExit", "SystemExit"),
        ("UNUSED = 1", "def", "SyntaxError"),
        ("@command", "", "Shop has no command"),
        ("def buy", "async def buy", "without async or yield"),
        ("@command", "@query\n    @command", "as a command and as a query"),
        ("@query\n    def get", "@property\n    @query\n    def get", "must be a plain method"),
        ("__init__(self)", "__init__(self, size)", "without arguments"),
        ("Shop(Base)", "Shop(dict)", "a plain class"),
        ("total = 0", "total = iter([])", "self.total has a value of type list_iterator"),
    ],
)
def test_unusable_class_gets_one_sentence(load, old, new, text):
    with pytest.raises(EngineError, match=text) as caught:
        load(SOURCE.replace(old, new)).create()
    assert "\n" not in str(caught.value)


INDIRECT = """
import functools
from dataclasses import dataclass
from engine.replicated import command, query

@dataclass
class Order:
    count: int
    def price(self): return self.count * 13

RULES = {}
def rule(function):
    RULES[function.__name__] = function
    return function

@rule
def tax(amount): return amount * 41
def toll(amount): return amount * 43
rule(toll)

@functools.singledispatch
def weight(value): return 0
@weight.register(int)
def _(value): return 47

@functools.cache
def unused(): return 53

class Shop:
    @command
    def buy(self, order, name):
        import class_rates
        self.total = RULES[name](order.price()) + class_rates.rounded(weight(1))
    @query
    def get(self): return 59
"""


@pytest.mark.parametrize(
    ("old", "named"),
    [
        *[("13", "Order"), ("41", "RULES"), ("43", "toll"), ("47", "weight")],
        *[("7\n", "class_rates.*"), ("53", ""), ("59", "")],
    ],
)
def test_code_that_no_command_names_is_compared_too(load, old, named):
    before = ReachedCode(load(INDIRECT)).fingerprint()
    changed = load(INDIRECT.replace(old, f"1{old}"), RATES.replace(f"= {old}", f"= 1{old}"))
    changes = ReachedCode(changed).fingerprint().changes_since(before)
    assert (named in changes, bool(changes)) == (True, bool(named))
    assert "class_rates" not in sys.modules
