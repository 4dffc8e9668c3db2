"""Replicated classes for the tests: correct ones, and some with a planted fault."""

import enum
import logging
import os
import random
import sys
import time
import uuid
from collections import defaultdict, deque
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NamedTuple

from engine.replicated import command, query


class Counter:
    def __init__(self):
        self.value = 0

    @command
    def add(self, amount=1):
        self.value += amount
        return self.value

    @query
    def get(self):
        return self.value


def add_text(rng):
    return "add", rng.choice("ab")


class Untyped:
    def __init__(self):
        self.stock = {}

    @command
    def deliver(self, item, count):
        self.stock[item] = self.stock.get(item, 0) + count


class Overdrawn(Exception):
    def __init__(self, name, missing):
        super().__init__(f"{name} lacks {missing}")
        self.missing = missing


class Priority(enum.Enum):
    LOW, HIGH = 1, 2


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Account:
    balance: Decimal = Decimal(0)
    tags: set[str] = field(default_factory=set)


class Bank:
    """Keeps sets, objects that occur twice, and a seeded generator."""

    def __init__(self):
        self.accounts = defaultdict(Account)
        self.recent = deque(maxlen=3)
        self.lottery = random.Random(7)

    @command
    def deposit(self, name: str, amount: Decimal, *, tags: frozenset[str] = frozenset()):
        self.accounts[name].balance += amount
        self.accounts[name].tags |= tags
        self.recent.append(self.accounts[name])

    @command
    def withdraw(self, name: str, amount: Decimal, priority: Priority = Priority.LOW):
        account = self.accounts[name]
        if account.balance < amount:
            raise Overdrawn(name, amount - account.balance)
        account.balance -= amount
        return account, priority

    @command
    def reward(self):
        for account in self.recent:
            account.balance += self.lottery.randrange(3)

    @query
    def tags(self, name: str):
        return self.accounts[name].tags if name in self.accounts else None


class Unprintable:
    def __repr__(self):
        return self.missing


class Box:
    """Does what the caller asks for."""

    def __init__(self):
        self.items = {}

    @command
    def put(self, key, value):
        self.items[key] = value
        return value

    @command
    def fail(self, how):
        self.items["before"] = how
        print("failing:", how)
        if how == "exit":
            sys.exit(3)
        if how == "recursion":
            self.items["before"] = (lambda f: f(f))(lambda f: f(f))
        if how == "result":
            return object()
        if how == "file":
            raise FileNotFoundError(2, "No such file", "rates.csv")
        if how == "repr":
            return Unprintable()
        if how == "large":
            return bytes(2 << 20)
        raise {"own": Overdrawn("ann", 5), "interrupt": KeyboardInterrupt()}.get(how, KeyError(how))

    @command
    def keep_function(self):
        self.items["function"] = len

    @query
    def echo(self, name: str, amount: Decimal, *others: Priority, account: Account | None = None):
        return name, amount, others, account

    @command
    def pad(self, size):
        self.items["pads"] = self.items.get("pads", 0) + 1
        return bytes(size)

    @query
    def get(self, key):
        return self.items.get(key)

    @query
    def take(self, key):
        return self.items.pop(key)


@dataclass
class Job:
    name: str
    after: list


class Scheduler:
    """Scheduler whose jobs refer to the jobs that they wait for."""

    def __init__(self):
        self.jobs = {}

    @command
    def submit(self, name, after):
        self.jobs[name] = Job(name, [self.jobs[one] for one in after])
        return self.jobs[name]

    @command
    def adopt(self, job):
        self.jobs[job.name] = job

    @query
    def job(self, name):
        return self.jobs[name]


class Ledger:
    """Too large for a check after every call, with queries that change it."""

    def __init__(self):
        self.balances = defaultdict(int)
        self.branches = {"north": defaultdict(int)}
        self.entries = []
        self.ballast = bytes(1 << 18)

    @command
    def deposit(self, account, reply_bytes=0):
        self.balances[account] += 1
        self.entries.append(account)
        return len(self.balances), len(self.branches["north"]), bytes(reply_bytes)

    @command
    def damage(self, pid):
        """Change the object of one replica, as a fault of its memory would."""
        if os.getpid() == pid:
            self.balances["damage"] = 1

    @query
    def balance(self, account):
        return self.balances[account]

    @query
    def branch_balance(self, account):
        return self.branches["north"][account]

    @query
    def accounts(self):
        return [*self.balances, *self.branches["north"]]

    @query
    def history(self):
        return self.entries

    @query
    def report(self, gate):
        """Take until the FIFO `gate` is written."""
        print("report runs")
        with open(gate) as file:
            return file.read()

    @query
    def crash(self):
        os._exit(1)


# --- planted faults ------------------------------------------------------------------------------


class WithClock(Counter):
    @command
    def touch(self):
        self.touched = time.time()


class WithSetOrder:
    def __init__(self):
        self.waiting = set()

    @command
    def join(self, name, other):
        self.waiting |= {name, other}

    @command
    def serve(self):
        return self.waiting.pop()


issued = 0


class WithGlobal(Counter):
    @command
    def ticket(self):
        global issued
        issued += 1
        return issued


class WithClassAttribute:
    items = {}  # noqa: RUF012

    @command
    def put(self, key: str, value: int):
        print(key)
        logging.getLogger(__name__).warning("put %s", key)
        self.items[key] = value

    @query
    def get(self, key: str):
        return self.items.get(key)


@dataclass
class Ticket:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class WithRandomDefault:
    @command
    def issue(self):
        self.ticket = Ticket()


_articles = None


def articles():
    global _articles
    if _articles is None:
        _articles = {"a", "an", "the"}
    return _articles


class WithLazyConstant:
    def __init__(self):
        self.words = 0

    @command
    def add(self, word: str):
        if word not in articles():
            self.words += 1
        return self.words
