"""Finds why a class is not deterministic, by replaying a history under changed conditions.

    python -m engine.testing.kill_tests.class_replay CLASS HISTORY

| a replay differs from the first one | cause |
|---|---|
| in another process with the same hash seed | a clock, random numbers, the process |
| on a second object in the same process | state outside of the object |
| with another hash seed | the order of a set |
| if the object is saved and loaded between calls | the order of a set, or `is` |
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, redirect_stdout
from types import FrameType
from typing import Any

from engine.kernels.checksum import crc32c
from engine.record import Record
from engine.replicated.calls import run_method
from engine.replicated.definition import COMMAND, load_class
from engine.replicated.json_values import short_repr
from engine.replicated.model import ClassModel
from engine.replicated.outside_state import OutsideState
from engine.replicated.ropes import crc_of
from engine.replicated.values import UnsupportedValue, attributes_of, is_own_module, set_attributes
from engine.runtime.system import parent_death_signal
from engine.terminal import print_data
from engine.verify.history import Operation

HASH_SEEDS = ("1", "1", "2", "3")
CHECKED_CALLS, CHECK_INTERVAL = 500, 100
"""A replay checksums the object's state after each of the first `CHECKED_CALLS` calls, and then
after every `CHECK_INTERVAL` calls."""
_CLOCKS = {"time", "monotonic", "perf_counter", "localtime", "gmtime", "strftime", "process_time"}
_DATES = {"datetime.now", "datetime.utcnow", "datetime.today", "date.today"}
_PROCESS = {"getpid", "id", "gethostname", "getcwd", "open"}

Step = list[Any]
"""One call in a replay: [method name, checksum of its outcome, checksums of the object's attributes
afterwards]. The last item is None if the state was not checked."""


class Diagnosis(Record):
    """Result of replaying a history in several processes.

    `cause` explains why the replays differ, and is "" if they agree. `suspects` describes code that
    could make replicas differ, such as a call of a clock, whether or not it did.
    """

    cause: str
    suspects: list[str]


def diagnose(class_name: str, history: str, seconds: float) -> Diagnosis | None:
    """Replay a history in new processes, and compare them. Returns None if a replay fails or takes
    too long."""
    command = [sys.executable, "-P", "-m", __name__, class_name, history]
    with ExitStack() as stack:
        processes: list[subprocess.Popen[bytes]] = []
        for seed in HASH_SEEDS:
            process = subprocess.Popen(
                command if processes else [*command, "--all"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env={**os.environ, "PYTHONHASHSEED": seed},
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        try:
            first, *others = [json.loads(one.communicate(timeout=seconds)[0]) for one in processes]
        except subprocess.TimeoutExpired, ValueError:
            return None
    suspects = [*first["reads"].values(), *first["changes"].values()]
    return Diagnosis(_cause(first, [other["steps"] for other in others]), suspects)


def _cause(first: dict[str, Any], others: list[list[Step]]) -> str:
    steps, (same_seed, *other_seeds) = first["steps"], others
    if found := _difference(steps, same_seed):
        method, effect = found
        read = first["reads"].get(method) or next(iter(first["reads"].values()), "")
        reason = read or "it depends on something outside of the object, or on an address"
        return f"{effect} in two processes: {reason}; let the caller pass such values as arguments"
    if found := _difference(steps, first["second"]):
        reason = "; ".join(first["changes"].values()) or "it keeps state outside of the object"
        advice = "which no snapshot contains; keep it as plain data in an attribute of self"
        return f"{found[1]} on a second object in the same process: {reason}, {advice}"
    advice = "use sorted(), or a dict, which keeps its order"
    for other in other_seeds:
        if found := _difference(steps, other):
            reason = "it depends on the order of a set, or on hash()"
            return f"{found[1]} with another hash seed: {reason}; {advice}"
    if found := _difference(steps, first["reloaded"]):
        reason = "it depends on the order of a set, or on the identity of values"
        return f"{found[1]} after a snapshot was loaded: {reason}; {advice}"
    return ""


def _difference(ours: list[Step], theirs: list[Step]) -> tuple[str, str] | None:
    """Return the method at which two replays begin to differ, and a description of the difference.
    Return None if they agree."""
    unchecked: set[str] = set()
    for (method, outcome, state), other in zip(ours, theirs, strict=True):
        unchecked.add(method)
        if outcome != other[1]:
            return method, f"{method} gives another result"
        if state != other[2]:
            names = sorted(
                name for name in state | other[2] if state.get(name) != other[2].get(name)
            )
            return (
                method,
                f"{' or '.join(sorted(unchecked))} leaves another value in self.{names[0]}",
            )
        if state is not None:
            unchecked.clear()
    return None


class Replay:
    """Replays of the calls of a history in this process."""

    def __init__(self, class_name: str, history: str) -> None:
        self.definition = load_class(class_name)
        self._home, self._method = self.definition.cls.__module__, "__init__"
        self.reads: dict[str, str] = {}
        """For each method, a description of its first call of a clock, a random generator or
        another function whose result differs between processes."""
        self.changes: dict[str, str] = {}
        """For each global variable or class attribute that a method has changed, a description of
        the first change."""
        model = ClassModel(self.definition)
        with open(history, "rb") as file:
            operations = model.read_history(file, history)
        self._calls: Sequence[Operation] = [operations[n] for n in model.order_of(operations)]

    def run(self, *, observes: bool = False, reloads: bool = False) -> list[Step]:
        """Replay all calls on a new object, and return a `Step` with checksums for its construction
        and for each call.

        With `observes`, also record calls of clocks and random generators in `reads`, and changed
        global variables in `changes`. With `reloads`, save and load the object each time its state
        is checksummed.
        """
        definition, profile = self.definition, self._on_call if observes else None
        outside = OutsideState(definition)
        sys.setprofile(profile)
        instance = definition.cls()
        sys.setprofile(None)
        steps: list[Step] = [["__init__", 0, self._checksums(attributes_of(instance))]]
        for number, call in enumerate(self._calls):
            if observes and number < CHECKED_CALLS:
                self._note_changes(outside)
            self._method = call.kind
            sys.setprofile(profile if definition.methods[call.kind] == COMMAND else None)
            exception, data = run_method(definition, instance, call.kind, call.argument.data)
            sys.setprofile(None)
            is_checked = number < CHECKED_CALLS or number % CHECK_INTERVAL == 0
            state = self._checksums(attributes_of(instance)) if is_checked else None
            steps.append([call.kind, crc32c(exception.encode() or data), state])
            if reloads and is_checked and not definition.state_problem(instance):
                saved = definition.codec.load(definition.codec.save(attributes_of(instance)))
                instance = set_attributes(object.__new__(definition.cls), saved)
        if observes:
            self._method = self._method if len(self._calls) <= CHECKED_CALLS else "a method"
            self._note_changes(outside)
        return steps

    def _checksums(self, values: dict[str, Any]) -> dict[str, int]:
        return {name: self._checksum(one) for name, one in values.items()}

    def _checksum(self, value: Any) -> int:
        """Return the checksum of a value. If the class's codec cannot encode it, use its `repr`
        without the memory address."""
        try:
            return crc_of(self.definition.codec.plain(value, any_depth=True))
        except UnsupportedValue:
            return crc32c(ascii(short_repr(value).partition(" at 0x")[0]).encode())

    def _note_changes(self, outside: OutsideState) -> None:
        for name in outside.changes():
            self.changes.setdefault(name, f"{self._method} changes {name}")

    def _on_call(self, frame: FrameType, event: str, function: Any) -> None:
        """Record a call of a compiled function whose result differs between processes."""
        if event != "c_call" or not (source := _source_of(function)):
            return
        caller: FrameType | None = frame
        while caller and (
            caller.f_globals.get("__name__") in ("random", "uuid", "secrets")
            or caller.f_code.co_filename.startswith("<")  # generated, as for a dataclass
        ):
            caller = caller.f_back
        if caller and is_own_module(caller.f_globals.get("__name__", ""), self._home):
            place = f"{os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"
            self.reads.setdefault(self._method, f"{self._method} {source} at {place}")


def _source_of(function: Any) -> str:
    name, module = function.__qualname__, function.__module__
    if name in _DATES or (module == "time" and name.removesuffix("_ns") in _CLOCKS):
        return f"reads the clock with {name if name in _DATES else f'time.{name}'}()"
    if name == "urandom" or function.__self__ is vars(random)["_inst"]:
        return "draws random numbers"
    return f"calls {name}()" if name in _PROCESS else ""


def main(class_name: str, history: str, *options: str) -> None:
    """Replay a history, and print its steps as JSON. With `--all`, also replay it on a second
    object, and on one that is saved and reloaded between calls."""
    parent_death_signal(9)
    with redirect_stdout(sys.stderr):
        replay = Replay(class_name, history)
        result: dict[str, Any] = {"steps": replay.run(observes=bool(options))}
        if options:
            result |= {"second": replay.run(), "reloaded": replay.run(reloads=True)}
    print_data(json.dumps({**result, "reads": replay.reads, "changes": replay.changes}))


if __name__ == "__main__":
    main(*sys.argv[1:])
