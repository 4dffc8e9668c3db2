"""The replicated class of the archives. Each has its own copy, since a class must not change."""

from collections import defaultdict
from datetime import datetime

import pytz

from engine.replicated import command, query


class Task:
    def __init__(self, number, after):
        self.number, self.after = number, after


class Ledger:
    def __init__(self):
        self.tasks, self.values, self.times = [], [], []
        self.balances, self.nested, self.text = defaultdict(int), None, "x" * 5000

    @command
    def add(self, account, amount):
        self.balances[account] += amount
        if self.balances[account] < 0:
            raise ValueError(account)
        return self.balances[account]

    @command
    def keep(self, value):
        self.values.append(value)

    @command
    def submit(self):
        """Store and return objects that are shared."""
        self.tasks.append(Task(len(self.tasks), {*self.tasks[-2:]}))
        return [self.tasks[-1]] * 2

    @command
    def stamp(self):
        self.times.append(pytz.timezone("Europe/Berlin").localize(datetime(2020, 7, 1)))
        return self.times[-1]

    @command
    def measure(self, pairs):
        """Store the depth of nested pairs."""
        depth = 0
        while pairs:
            pairs, depth = pairs[0], depth + 1
        self.values.append(depth)

    @command
    def nest(self, depth):
        self.nested = None
        for _ in range(depth):
            self.nested = [self.nested]

    @command
    def repeat(self, count):
        return [self.text] * count

    @query
    def balance(self, account):
        """Change the object by mistake, if the account is missing."""
        return self.balances[account]

    @query
    def state(self):
        return {
            "tasks": [sorted(one.number for one in task.after) for task in self.tasks],
            "values": [repr(value) for value in self.values],
            "times": [time.isoformat() for time in self.times],
            "balances": dict(self.balances),
            "nested": self.nested,
        }
