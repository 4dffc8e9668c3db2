"""State machine of a replicated class. It is that of the key/value store, with the user's object in
place of keys.

`revision` counts the commands, with `__init__` as the first. `digest` is a running CRC32C over
their outcomes, and over the whole object at the times that `CheckSchedule` chooses.

There are three kinds of log entry in addition to those of the store::

    03 "class" JSON   binds the group to a `Fingerprint`, or to one with further commands
    03 "halt" TEXT    the replicas differ: all calls are refused from here on, with this reason
    03 "resume"       ends a halt, if the binding has version 2

The digest is part of the stored format, since a replay must arrive at the digest that it had
before. So it is computed as for the logs of release 0.3, even where a call now has a better
outcome.

A snapshot begins with the following chunks. The chunks of an empty store come after them, and hold
the sessions::

    binding = 07 msgpack [JSON of the fingerprint, reason of a halt, debt, {command: calls},
                          1 if the object was checked after the last command]
    object  = 08 bytes    together, the saved attributes (`engine.replicated.values`)

A restored backup has no binding. Its attributes then replace those of a newly created object.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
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
from engine.replicated.calls import (
    CALL,
    NO_METHOD,
    QUERY_PREFIX,
    ZONE_BYTES,
    MethodFailed,
    Outcome,
    failure,
    run_method,
)
from engine.replicated.definition import QUERY, ReplicatedClass
from engine.replicated.fingerprint import VERSION, Fingerprint, decode_fingerprint
from engine.replicated.outside_state import ADVICE, CACHES, OutsideState
from engine.replicated.ropes import crc_of, size_of
from engine.replicated.trail import ROWS_MAX, UNCHECKED, CheckSchedule, Row
from engine.replicated.values import EXTENDED, UnsupportedValue, attributes_of, set_attributes

HALT_ENTRY, RESUME_ENTRY = b"\x03halt", b"\x03resume"
_NOT_BOUND = (
    "Nothing was done: the group was not ready for the encoding of an argument; call again."
)
STORE_OPERATIONS = (commands.CONFIGURE, commands.COMPACT, commands.END_SESSION)
STORE_READS = (commands.INFO, commands.LIMITS)
UNSUPPORTED_DEBT = 1 << 16
"""Size in bytes that is assumed for a replicated object that cannot be encoded. The larger an
object, the more calls pass before the next attempt to take its checksum (`CheckSchedule.debt`)."""
DEBT_MAX = 1 << 32
"""Upper limit on the object size that decides how many calls pass between two checksums of the
replicated object. That size could otherwise be enormous, since it counts a shared object once for
each path to it."""
_EXTENDED_START = EXTENDED[0]
_FAILED = MethodFailed.__name__.encode()
RESPONSE_FULL = msgpack.packb((commands.TOO_LARGE, "answer"))
"""Placeholder for an answer that does not fit into its response frame. The client then repeats the
request; a command is not run again, since its session has stored the real answer."""


class ClassStateMachine(KvStateMachine):
    """Replicated state machine whose state is the user's object, `instance`.

    `on_binding` is called with the code fingerprint each time the log or a snapshot says which code
    the group requires. The callback raises an exception if this process runs incompatible code.
    """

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
        """Checksums of the latest commands, up to `revision`. Replicas that differ compare them to
        find the command that caused it."""
        self.outside: OutsideState | None = None
        """Detector of changes to state outside of the object, such as global variables, which
        prevent snapshots. None turns this check off."""
        self.outside_problem = ""
        """Message about state outside of the object that has changed and so prevents snapshots, as
        of the last check; "" if there is none."""
        self._frame_bytes = 0
        self.run_query: Callable[[str, bytes], Outcome] = lambda *call: self.run_checked_query(
            *call
        )[0]
        self._commands: dict[bytes, str] = {}
        self._queries = self._by_wire_name(n for n, k in definition.methods.items() if k == QUERY)
        self._command_checks = CheckSchedule()
        self._is_checked = False
        """True if a checksum of the whole object was taken successfully after the last command."""
        self._saved: bytes | None = None
        """Encoding of the object after the last command, which is used to detect and undo changes
        by queries. None until a query needs it."""
        self._kept: dict[int, Any] = {}
        """Values in the object that cannot be encoded, by id. `_saved` refers to them instead of
        containing them."""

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
                self._bind(wanted._replace(version=max(wanted.version, self.binding.version)))
            if is_first:
                self._record("__init__", UNCHECKED, self.digest, self._check_object())
        elif body.startswith(HALT_ENTRY):
            self.halt_reason = self.halt_reason or body[len(HALT_ENTRY) :].decode(errors="replace")
        elif body == RESUME_ENTRY and self.binding.version >= VERSION:
            self.halt_reason = ""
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
            self._frame_bytes = len(frame)
            budget, large = ResponseBudget(), len(frame) > self.limits.request_bytes
            packed = [self._apply_request(request, budget, large) for request in message[1:]]
            answers.append(self._join_answers(message, _within_limit(packed)))

    def _execute(self, op: int, arguments: Arguments, budget: ResponseBudget, large: bool) -> bytes:
        if large and op == CALL:
            figures = self._frame_bytes, self.limits.request_bytes
            return self._pack((commands.TOO_LARGE, "request", *figures))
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
        """Run a command of the user's class, and return its encoded result or exception, after
        adding that to the running checksum which replicas compare.

        A checksum of the whole object is expensive. It is taken before and after the first, second,
        fourth, eighth… call of each method. Apart from that, it is taken only after the last
        command of a request (`is_last`), and the larger the object, the more rarely.

        For this purpose, the object's size counts a shared object once for each path to it. An
        object that is nested many hundred levels deep gets no checksum.
        """
        checks, self._saved = self._command_checks, None
        is_singled_out = checks.add_call(method)
        before = self._check_object() if is_singled_out and not self._is_checked else UNCHECKED
        was_checked, self._is_checked = self._is_checked, False
        results: list[Any] = []
        if _EXTENDED_START in arguments and self._lacks_version_for(arguments):
            outcome = failure(self.definition, _NOT_BOUND)
        else:
            limit = self.limits.value_bytes
            outcome = run_method(self.definition, self.instance, method, arguments, results, limit)
            if len(outcome[1]) > limit:
                outcome = self._too_large(method, outcome)
        # The text of an exception may have an address in it, and differs between Pythons.
        digest = crc32c(outcome[0].encode() or outcome[1], self.digest)
        if results and (outcome[0] or outcome[1].startswith(EXTENDED) or ZONE_BYTES in outcome[1]):
            digest = self._digest_with(results[0])
        is_due = is_singled_out or (is_last and checks.debt <= 0)
        after = self._check_object() if is_due else UNCHECKED
        if is_due and was_checked and not self._is_checked:
            digest = crc32c(_FAILED, self.digest)
            if problem := self._attribute_problem():
                text = f"{self.definition.name}.{method} was carried out, but now {problem}."
                outcome = failure(self.definition, text)
        elif is_singled_out:
            self.outside_problem = self._outside_problem()
        self._record(method, before, digest, after)
        return outcome

    def _lacks_version_for(self, arguments: bytes) -> bool:
        return arguments.startswith(EXTENDED) and self.binding.version < VERSION

    def _digest_with(self, result: Any) -> int:
        """Return the running checksum of all commands, continued over the encoding of `result`. If
        the result is too large or cannot be encoded, a failure marker takes its place. Objects that
        the result shares count as separate copies."""
        with suppress(UnsupportedValue):
            piece = self.definition.checksum_codec.plain(result)
            if size_of(piece) <= self.limits.value_bytes:
                return crc_of(piece, self.digest)
        return crc32c(_FAILED, self.digest)

    def _attribute_problem(self) -> str:
        problem = self.definition.state_problem(self.instance)
        return f"{problem}: no snapshot is taken until it is removed" if problem else ""

    def _outside_problem(self) -> str:
        if self.outside is None or not (changes := self.outside.changes()):
            return ""
        return (
            f"{changes[0]} has changed, which a snapshot would lose, so none is taken: {ADVICE}, "
            f"or name it in {CACHES} of its module if it may be lost"
        )

    def _run(self, method: str, arguments: bytes) -> Outcome:
        limit = self.limits.value_bytes
        outcome = run_method(self.definition, self.instance, method, arguments, None, limit)
        return outcome if len(outcome[1]) <= limit else self._too_large(method, outcome)

    def _too_large(self, method: str, outcome: Outcome) -> Outcome:
        figures = over_limit("it", len(outcome[1]), self.limits.value_bytes)
        text = f"The result of {self.definition.name}.{method} is too large ({figures})."
        return failure(self.definition, text)

    def _check_object(self) -> int:
        """Return the checksum of the whole object, or 0 if it cannot be encoded. Its size is
        recorded to schedule the next such check."""
        try:
            piece = self.definition.checksum_codec.plain(attributes_of(self.instance))
        except UnsupportedValue:
            self._command_checks.debt = UNSUPPORTED_DEBT
            return 0
        self._command_checks.debt, self._is_checked = min(size_of(piece), DEBT_MAX), True
        return crc_of(piece)

    def _record(self, method: str, before: int, outcome: int, after: int) -> None:
        """Count a command that has run, update the running checksum `digest`, and add the command
        to the recent history (`trail`) that replicas compare.

        `outcome` is the running checksum continued over the command's result. `before` and `after`
        are checksums of the whole object around the command, or `UNCHECKED` if none was taken.
        """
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
        return commands.OK, self.revision, [self.run_query(method, data) if method else NO_METHOD]

    def run_checked_query(self, method: str, arguments: bytes) -> tuple[Outcome, int]:
        """Run a query and check that it has not changed the object. If it has, undo the change and
        return a failure as its outcome. Return the outcome and the size of the encoded object."""
        codec = self.definition.codec
        if self._saved is None:
            self._kept = {}
            self._saved = codec.capture(attributes_of(self.instance), self._kept)
        outcome = self._run(method, arguments)
        after = codec.capture(attributes_of(self.instance), dict(self._kept))
        if after != self._saved:
            attributes = codec.load(self._saved, self._kept)
            self.instance = set_attributes(object.__new__(self.definition.cls), attributes)
            outcome = failure(
                self.definition,
                f"The query {self.definition.name}.{method} has changed the object, which was "
                f"undone: {self._advice_for_query(self._saved, after)}.",
            )
        return outcome, len(self._saved)

    def _advice_for_query(self, before: bytes, after: bytes) -> str:
        """Return advice for the error message about a query that has changed the object. `before`
        and `after` are the object's encodings, which show whether a `cached_property` is the cause.
        """
        for kind in [self.definition.cls, *self.definition.codec.object_types]:
            for name, member in [item for base in kind.__mro__ for item in vars(base).items()]:
                key = self._pack(name) if isinstance(member, cached_property) else None
                if key and after.count(key) > before.count(key):
                    return f"the cached_property {name} stores its value, so make it a @property"
        return "mark it with @command, or let it only read"

    def run_unchecked_query(self, method: str, arguments: bytes) -> Outcome:
        """Run a query without checking whether it changes the object. Use this only on the forked
        copy of the state machine, where a change does no lasting harm."""
        self._saved = None
        return self._run(method, arguments)

    # --- snapshots --------------------------------------------------------------------------------

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Encode the object immediately, and return an iterator over the chunks of a snapshot.
        Raises SnapshotPostponed if the object cannot be encoded, or if state outside of it has
        changed."""
        return chain(self._class_chunks(), super().snapshot_chunks())

    def export_chunks(self) -> Iterator[bytes]:
        return chain(self._class_chunks(), super().export_chunks())

    def _class_chunks(self) -> Iterator[bytes]:
        # A backup is the only way out of a halt.
        self.outside_problem = "" if self.halt_reason else self._outside_problem()
        if self.outside_problem:
            raise SnapshotPostponed(self.outside_problem)
        try:
            data = self.definition.codec.save(attributes_of(self.instance))
        except UnsupportedValue:
            raise SnapshotPostponed(self._attribute_problem()) from None
        checks = self._command_checks
        head = self.binding.encode(), self.halt_reason, checks.debt, checks.counts, self._is_checked
        starts = range(0, len(data), CHUNK_BYTES)
        return chain(
            [BINDING_CHUNK + self._pack(head)],
            (OBJECT_CHUNK + data[start : start + CHUNK_BYTES] for start in starts),
        )

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by that of a snapshot. Raises DamagedData if the snapshot is damaged,
        and RefusedError if it belongs to a key/value store or to incompatible code."""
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
        codec = self.definition.checksum_codec
        try:
            return iter([crc_of(codec.plain(attributes_of(self.instance), any_depth=True))])
        except UnsupportedValue:
            return iter([0])


def _is_frame_of_commands(message: Any) -> TypeGuard[tuple[Any, ...]]:
    """Return whether a decoded message is a well-formed request frame that contains only calls of
    the class's commands: [frame number, request, …]."""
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
    """Replace each answer that exceeds the size limit of a response frame, counting the answers
    before it, by `RESPONSE_FULL`. The first answer is always kept."""
    if sum(map(len, answers)) > commands.READ_BYTES_MAX:
        size = len(answers[0])
        for index in range(1, len(answers)):
            size += len(answers[index])
            if size > commands.READ_BYTES_MAX:
                answers[index] = RESPONSE_FULL
    return answers
