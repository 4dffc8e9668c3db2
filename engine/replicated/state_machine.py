"""State machine of a replicated class: the store's, with the user's object instead of keys.

`revision` counts the commands, with `__init__` as the first. `digest` is a running CRC32C over
their outcomes, and over the object whenever `CheckSchedule` has it encoded.
Beside the entries of the store there are two::

    03 "class" JSON   binds the group to a `Fingerprint`, or to one with further commands
    03 "halt" TEXT    the replicas differ: all calls are refused from here on, with this reason

A snapshot has the chunks of an empty store, which keep the sessions, after these::

    binding = 07 msgpack [JSON of the fingerprint, reason of a halt, debt, {command: calls},
                          1 if the object was checked after the last command]
    object  = 08 bytes    together, the saved attributes (`engine.replicated.values`)

Without the binding, as in a restored backup, the attributes replace those of a new object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, TypeGuard

import msgpack  # type: ignore[import-untyped]

from engine.bounded_input import over_limit
from engine.errors import DamagedData, RefusedError
from engine.kernels.checksum import crc32c
from engine.kernels.request_frames import decode_entry
from engine.kv import commands
from engine.kv.class_data import BINDING_CHUNK, CLASS_ENTRY, OBJECT_CHUNK, not_a_class
from engine.kv.commands import Answer
from engine.kv.format_level import level_after
from engine.kv.state.reads import READ_HANDLERS, ResponseBudget
from engine.kv.state.snapshot_codec import CHUNK_BYTES, CHUNK_ERRORS
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import Arguments
from engine.kv.validation import unpack_frame, well_formed_read
from engine.replica.state_machine import SnapshotPostponed
from engine.replicated.calls import CALL, NO_METHOD, QUERY_PREFIX, Outcome, failure, run_method
from engine.replicated.definition import QUERY, ReplicatedClass
from engine.replicated.fingerprint import Fingerprint, decode_fingerprint
from engine.replicated.trail import ROWS_MAX, UNCHECKED, CheckSchedule, Row
from engine.replicated.values import UnsupportedValue, attributes_of, set_attributes

HALT_ENTRY = b"\x03halt"
STORE_OPERATIONS = (commands.CONFIGURE, commands.COMPACT, commands.END_SESSION)
STORE_READS = (commands.INFO, commands.LIMITS)
UNSUPPORTED_DEBT = 1 << 16
"""Size that a check counts as if the object cannot be encoded."""
RESPONSE_FULL = msgpack.packb((commands.TOO_LARGE, "answer"))
"""Answer for which a frame has no space left. The client asks again, and a command's session has
the real answer."""


class ClassStateMachine(KvStateMachine):
    """State machine with the object `instance`. `on_binding` is called with each fingerprint that
    the group is bound to, and raises if this process has other code."""

    def __init__(
        self,
        group: int,
        definition: ReplicatedClass,
        instance: Any,
        on_binding: Callable[[Fingerprint], None],
    ) -> None:
        super().__init__(group)
        self.definition, self.instance, self._on_binding = definition, instance, on_binding
        self.binding = Fingerprint()
        self.halt_reason = ""
        self.trail: deque[Row] = deque(maxlen=ROWS_MAX)
        """Rows of the latest commands, up to `revision`."""
        self.unchecked_queries: set[str] = set()
        """Queries that have run without a check."""
        self._commands: dict[bytes, str] = {}
        self._queries = self._by_wire_name(n for n, k in definition.methods.items() if k == QUERY)
        self._command_checks, self._query_checks = CheckSchedule(), CheckSchedule()
        self._is_checked = False
        """Set if the object was encoded without an error after the last command."""
        self._saved: bytes | None = None
        """The object as it was after the last command, if a query has needed that."""
        self._kept: dict[int, Any] = {}
        """The unsupported values to which `_saved` refers."""

    def _by_wire_name(self, methods: Iterable[str]) -> dict[bytes, str]:
        return {f"{self.definition.name}.{name}".encode(): name for name in methods}

    # --- entries ----------------------------------------------------------------------------------

    def apply(self, body: bytes) -> list[bytes]:
        answers: list[bytes] = []
        entry = decode_entry(body)
        if entry is not None and entry[0] == self.group:
            if not self.binding.name:
                raise not_a_class()
            self.apply_frames(entry[1], entry[2], answers)
        elif body.startswith(CLASS_ENTRY):
            wanted = decode_fingerprint(body.removeprefix(CLASS_ENTRY))
            if wanted is None:
                raise RefusedError(
                    "The log names a class in an unknown way: install a newer release."
                )
            is_first = not self.binding.name
            if not wanted.changes_since(self.binding):  # otherwise its leader stops too
                self._bind(wanted)
            if is_first:
                self._record("__init__", UNCHECKED, self.digest, self._check_object())
        elif body.startswith(HALT_ENTRY):
            self.halt_reason = self.halt_reason or body[len(HALT_ENTRY) :].decode(errors="replace")
        else:
            self.format_level = level_after(body, self.format_level)
        return answers

    def _bind(self, fingerprint: Fingerprint) -> None:
        if fingerprint.name:
            self._on_binding(fingerprint)
        self.binding, self._commands = fingerprint, self._by_wire_name(fingerprint.commands)

    def _apply_frames(self, frames: list[bytes], answers: list[bytes]) -> None:
        for frame in frames:
            message = unpack_frame(frame)
            if not (_is_frame_of_commands(message) or self._accepts(message)):
                answers.append(b"")
                continue
            budget, large = ResponseBudget(), len(frame) > self.limits.request_bytes
            packed = [self._apply_request(request, budget, large) for request in message[1:]]
            answers.append(self._join_answers(message, _within_limit(packed)))

    def _execute(self, op: int, arguments: Arguments, budget: ResponseBudget, large: bool) -> bytes:
        if large or op in STORE_OPERATIONS:
            return super()._execute(op, arguments, budget, large)
        if op != CALL:
            return self._pack(self._no_keys())
        if self.halt_reason:
            return self._pack((commands.REFUSED, self.halt_reason))
        outcomes, size, last = [], 0, len(arguments[0]) - 1
        for position, (name, data) in enumerate(zip(*arguments, strict=True)):
            method = self._commands.get(name)
            outcome = self._run_command(method, data, position == last) if method else NO_METHOD
            outcomes.append(outcome)
            if (size := size + len(outcome[1])) > commands.READ_BYTES_MAX:
                break
        return self._pack((commands.OK, self.revision, outcomes))

    def _run_command(self, method: str, arguments: bytes, is_last: bool) -> Outcome:
        """Run a command. Unless it is singled out, only the last one of a request is checked."""
        checks, self._saved = self._command_checks, None
        is_singled_out = checks.add_call(method)
        before = self._check_object() if is_singled_out and not self._is_checked else UNCHECKED
        was_checked, self._is_checked = self._is_checked, False
        outcome = self._run(method, arguments)
        is_due = is_singled_out or (is_last and checks.debt <= 0)
        after = self._check_object() if is_due else UNCHECKED
        if is_due and was_checked and not self._is_checked:
            problem = self.definition.state_problem(self.instance)
            text = f"{self.definition.name}.{method} was carried out, but now {problem}"
            outcome = failure(self.definition, f"{text}: no snapshot is taken until it is removed.")
        # The text of an exception may have an address in it, and differs between Pythons.
        self._record(method, before, crc32c(outcome[0].encode() or outcome[1], self.digest), after)
        return outcome

    def _run(self, method: str, arguments: bytes) -> Outcome:
        outcome = run_method(self.definition, self.instance, method, arguments)
        if len(outcome[1]) <= self.limits.value_bytes:
            return outcome
        figures = over_limit("it", len(outcome[1]), self.limits.value_bytes)
        text = f"The result of {self.definition.name}.{method} is too large ({figures})."
        return failure(self.definition, text)

    def _check_object(self) -> int:
        """Return the checksum of the object, or 0 if it cannot be encoded."""
        try:
            data = self.definition.codec.pack(attributes_of(self.instance))
        except UnsupportedValue:
            self._command_checks.debt = UNSUPPORTED_DEBT
            return 0
        self._command_checks.debt, self._is_checked = len(data), True
        return crc32c(data)

    def _record(self, method: str, before: int, outcome: int, after: int) -> None:
        """Count a command, and add it to the trail. `outcome` is the digest with its outcome."""
        self.revision += 1
        self.digest = outcome if after == UNCHECKED else crc32c(b"%d %d" % (before, after), outcome)
        self.trail.append((self.digest, method, before, outcome, after))

    def _no_keys(self) -> Answer:
        return (
            commands.REFUSED,
            f"this is the replicated class {self.definition.name}, which has no keys",
        )

    # --- queries ----------------------------------------------------------------------------------

    def read(self, frame: bytes) -> bytes:
        message = unpack_frame(frame)
        if not well_formed_read(message):
            return b""
        packed = [self._pack(self._read(op, rest)) for op, *rest in message[1:]]
        return self._join_answers(message, _within_limit(packed))

    def _read(self, op: int, arguments: Any) -> Answer:
        if op in STORE_READS:
            return READ_HANDLERS[op](self, ResponseBudget(), arguments)
        if op != commands.GET or not arguments[0].startswith(QUERY_PREFIX):
            return self._no_keys()
        name, _, data = arguments[0].removeprefix(QUERY_PREFIX).partition(b"\0")
        if self.halt_reason:
            return commands.REFUSED, self.halt_reason
        method = self._queries.get(name)
        return commands.OK, self.revision, [self._run_query(method, data) if method else NO_METHOD]

    def _run_query(self, method: str, arguments: bytes) -> Outcome:
        """Run a query, and if it is checked, undo its changes."""
        checks, codec = self._query_checks, self.definition.codec
        is_due = checks.add_call(method) or checks.debt <= 0
        if is_due and self._saved is None:
            self._kept = {}
            self._saved = codec.capture(attributes_of(self.instance), self._kept)
        outcome = self._run(method, arguments)
        if not is_due or self._saved is None:
            self.unchecked_queries.add(method)
            return outcome
        checks.debt = len(self._saved)
        if codec.capture(attributes_of(self.instance), dict(self._kept)) == self._saved:
            return outcome
        attributes = codec.load(self._saved, self._kept)
        self.instance = set_attributes(object.__new__(self.definition.cls), attributes)
        names = " or ".join(sorted({method, *self.unchecked_queries}))
        text = f"The query {self.definition.name}.{names} has changed the object, which was undone"
        return failure(self.definition, f"{text}: mark it with @command, or let it only read.")

    # --- snapshots --------------------------------------------------------------------------------

    def _save(self) -> bytes | None:
        """Return the saved object, or None if it cannot be encoded."""
        try:
            return self.definition.codec.save(attributes_of(self.instance))
        except UnsupportedValue:
            return None

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Capture the object at once, and yield a snapshot. Raises SnapshotPostponed."""
        data = self._saved if self._saved and not self._kept else self._save()
        if data is None:
            raise SnapshotPostponed(self.definition.state_problem(self.instance))
        checks = self._command_checks
        head = self.binding.encode(), self.halt_reason, checks.debt, checks.counts, self._is_checked
        starts = range(0, len(data), CHUNK_BYTES)
        return chain(
            [BINDING_CHUNK + self._pack(head)],
            (OBJECT_CHUNK + data[start : start + CHUNK_BYTES] for start in starts),
            super().snapshot_chunks(),
        )

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by that of a snapshot. Raises DamagedData, or RefusedError for that of
        a store or of other code."""
        rest, parts = iter(chunks), []
        chunk = next(rest, b"")
        if chunk.startswith(BINDING_CHUNK):
            self._restore_binding(chunk)
            chunk = next(rest, b"")
        while chunk.startswith(OBJECT_CHUNK):
            parts.append(chunk[1:])
            chunk = next(rest, b"")
        if not parts:
            raise not_a_class()
        super().restore(chain([chunk], rest))
        definition = self.definition
        target = object.__new__(definition.cls) if self.binding.name else definition.create()
        try:
            attributes = definition.codec.load(b"".join(parts), is_old=not self.binding.name)
            self.instance = set_attributes(target, attributes)
        except (UnsupportedValue, TypeError) as error:
            raise RefusedError(
                f"{definition.name} cannot load the snapshot: it has {error}."
            ) from None
        self.trail.append((self.digest, "", UNCHECKED, 0, UNCHECKED))

    def _restore_binding(self, chunk: bytes) -> None:
        try:
            text, self.halt_reason, debt, counts, self._is_checked = msgpack.unpackb(chunk[1:])
        except CHUNK_ERRORS as error:
            raise DamagedData("snapshot", 0, f"a chunk is invalid: {error}") from None
        if (binding := decode_fingerprint(text)) is None:
            raise RefusedError(
                "The snapshot names a class in an unknown way: install a newer release."
            )
        self._command_checks = CheckSchedule(debt, counts)
        self._bind(binding)

    def state_hash(self) -> Iterator[int]:
        """Yield a checksum of the object."""
        try:
            return iter([crc32c(self.definition.codec.pack(attributes_of(self.instance)))])
        except UnsupportedValue:
            return iter([0])


def _is_frame_of_commands(message: Any) -> TypeGuard[tuple[Any, ...]]:
    """Return whether a decoded message is [number, commands, …]."""
    if type(message) is not tuple or not 2 <= len(message) <= commands.FRAME_REQUESTS_MAX + 1:
        return False
    return type(message[0]) is int and all(
        type(request) is tuple
        and tuple(map(type, request)) == (bytes, int, int, tuple, tuple)
        and len(request[0]) in (0, commands.SESSION_BYTES)
        and 0 < request[1] <= commands.INTEGER_MAX
        and request[2] == CALL
        and len(request[3]) == len(request[4])
        and set(map(type, request[3] + request[4])) == {bytes}
        for request in message[1:]
    )


def _within_limit(answers: list[bytes]) -> list[bytes]:
    """Replace the answers after the first that exceed the limit of a frame."""
    if sum(map(len, answers)) > commands.READ_BYTES_MAX:
        size = len(answers[0])
        for index in range(1, len(answers)):
            size += len(answers[index])
            if size > commands.READ_BYTES_MAX:
                answers[index] = RESPONSE_FULL
    return answers
