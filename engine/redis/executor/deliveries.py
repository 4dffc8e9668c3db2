"""Tracking of popped elements until a gateway confirms that it has written them to their clients.
Elements that are not confirmed are put back, so that they are not lost.

A gateway sends commands to the leader in request messages (frames, see `requests`). The leader's
answer to a frame lists its pops, such as LPOP, and the replicated table for detecting duplicate
requests stores that answer. So the list survives elections, snapshots and shard moves without any
extra data.

The session's next frame replaces the stored answer, and says which replies the gateway has written
to their clients. The elements of all other replies are put back. If no such frame comes, the leader
creates one itself.

A client that closes its end of the socket within a second of a non-blocking pop counts as still
reading, since tools such as `nc` do that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import msgpack  # type: ignore[import-untyped]

from engine.kv.sharding import shard_of
from engine.kv.state.sessions import ROW_HEAD, ROW_HEAD_BYTES
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.commands.command_table import BY_WORD
from engine.redis.datatypes.keyspace import ANY_SLOT, AbortError, Keyspace, OtherShardError
from engine.redis.executor.requests import Result, Task, Words
from engine.redis.replies import NULLS, CommandError
from engine.runtime.stderr_log import ThrottledLog, log_warning

POPS = frozenset((
    "lpop", "rpop", "blpop", "brpop", "lmpop", "blmpop", "blmove", "brpoplpush",
    "zpopmin", "zpopmax", "bzpopmin", "bzpopmax", "zmpop", "bzmpop",
))  # fmt: skip
"""Commands whose popped elements are put back if the client does not receive them. In a
transaction, this applies only if all its commands are of this kind."""
_POP_WORDS = frozenset(map(str.encode, POPS))
SWEEPS_MAX = 6
"""Number of periodic checks (sweeps) after which the leader puts back popped elements that no
gateway has confirmed. Sweeps are counted instead of time, because a leader that was stalled may not
have read the confirmations yet."""

Pop: TypeAlias = tuple[int, int, Sequence[Words]]
"""Record of a command or transaction that has popped elements: (position among the results of its
request, database, commands)."""

_NOTHING = frozenset({*NULLS, b"*0\r\n"})
_WITH_POPS = re.compile(rb"\x93\x00[\x91-\x9f\xdc\xdd]")
"""Pattern that matches the first bytes of a stored answer, in msgpack, if it lists pop commands
whose delivery has to be confirmed: [OK, [result, …], pops]. The answers to other requests have a
revision number after OK."""
_log = ThrottledLog(log_warning)


def find_pops(tasks: Sequence[Task], results: Sequence[Result]) -> list[Pop]:
    """Find the commands and transactions among `tasks` that consist only of pop commands such as
    LPOP, and whose `results` show that they may have removed elements. Return (position, database,
    commands) for each."""
    pops = []
    for position, result in enumerate(results):
        task = tasks[position]
        if type(result) is bytes:
            is_pop = _has_elements(result) and task[3][0][0].lower() in _POP_WORDS
        else:
            is_pop = type(result) is list and _are_pops(task[3])
        if is_pop:
            pops.append((position, task[0], task[3]))
    return pops


def _are_pops(commands: Sequence[Words]) -> bool:
    return bool(commands) and all(words[0].lower() in _POP_WORDS for words in commands)


def _has_elements(reply: bytes) -> bool:
    return reply[0] != ord("-") and (len(reply) > 5 or reply not in _NOTHING)


def put_back(space: Keyspace, answer: bytes, passed_on: bytes) -> None:
    """Undo the pop commands, such as LPOP, whose replies did not reach their clients, the last one
    first. `answer` is the leader's stored answer that lists the pops. `passed_on` has one byte per
    pop; a pop is undone if its byte is 0 or missing. If the elements cannot be restored, log that
    they are lost."""
    if not _WITH_POPS.match(answer):
        return
    _, results, pops = msgpack.unpackb(answer)
    space.begin(0, ANY_SLOT)
    for number, (position, database, commands) in reversed(list(enumerate(pops))):
        if any(passed_on[number : number + 1]):
            continue
        space.select(database)
        replies = results[position] if type(results[position]) is list else [results[position]]
        for words, reply in reversed(list(zip(commands, replies, strict=True))):
            savepoint = space.savepoint()
            try:
                if _has_elements(reply):
                    undo(space, words, list(_strings_of(reply)))
            except OtherShardError:
                space.roll_back(savepoint)
            except (AbortError, CommandError) as error:
                space.roll_back(savepoint)
                _log.log(f"elements that no Redis client has received are lost: {error}")


def undo(space: Keyspace, words: Words, strings: list[bytes]) -> None:
    """Undo one pop by putting its elements back. `words` is the pop command, and `strings` are the
    strings and scores in its reply. Raises CommandError, AbortError or OtherShardError."""
    name = words[0].lower()
    if name in (b"blmove", b"brpoplpush"):
        source, target = (b"RIGHT", b"LEFT") if name == b"brpoplpush" else words[3:5]
        # If the element is no longer in the target list, a client has handled it.
        if _run(space, b"lrem", words[2], b"-1" if target.upper() == b"RIGHT" else b"1", *strings):
            _run(space, source[:1].lower() + b"push", words[1], *strings)
        return
    is_named = name.startswith(b"b") or name.endswith(b"mpop")
    key, *taken = strings if is_named else [words[1], *strings]
    if b"z" in name:
        _run(space, b"zadd", key, b"NX", *reversed(taken))
    elif name.endswith(b"mpop"):
        count_at = 2 if name == b"blmpop" else 1
        end = words[count_at + 1 + int(words[count_at])]
        _run(space, end[:1].lower() + b"push", key, *reversed(taken))
    else:
        _run(space, name[-4:-3] + b"push", key, *reversed(taken))


def _run(space: Keyspace, *words: bytes) -> object:
    leases, name = space.state.leases, space.prefix + words[1]
    if shard_of(name, leases.id_step) != leases.id_residue:
        # When a store is sharded, every shard inherits all sessions, so this pop may belong to
        # another shard.
        raise OtherShardError(name)
    function: Any = BY_WORD[words[0]].run
    reply = function(space, words)
    space.end_command()
    return reply


def _strings_of(reply: bytes) -> Iterator[bytes]:
    """Yield the strings and scores in a reply of nested arrays."""
    start = 0
    while start < len(reply):
        end = reply.index(b"\r\n", start)
        kind, text, start = reply[start : start + 1], reply[start + 1 : end], end + 2
        if kind == b"$":
            yield reply[start : start + int(text)]
            start += int(text) + 2
        elif kind == b",":
            yield text


def answers_with_pops(machine: KvStateMachine) -> list[tuple[bytes, int]]:
    """Find the gateway sessions whose last answer contains popped elements, as from LPOP, that the
    gateway has not yet confirmed as delivered. Return (session, sequence number of that answer) for
    each, the oldest first."""
    rows = machine.sessions.rows
    found = [session for session, row in rows.items() if _WITH_POPS.match(row, ROW_HEAD_BYTES)]
    found.sort(key=lambda session: ROW_HEAD.unpack_from(rows[session])[1])
    return [(session, ROW_HEAD.unpack_from(rows[session])[0]) for session in found]


class Unconfirmed:
    """Tracker of the gateway sessions in one shard that may still have to confirm that popped
    elements, as from LPOP, have reached their clients. The oldest session comes first."""

    def __init__(self, machine: KvStateMachine) -> None:
        self.machine = machine
        self._sweeps = {session: 0 for session, _ in answers_with_pops(machine)}

    def __bool__(self) -> bool:
        return bool(self._sweeps)

    def renew(self, session: bytes) -> None:
        """Restart the wait for a session's confirmation, because the session has just been sent an
        answer that may contain popped elements."""
        self._sweeps.pop(session, None)
        self._sweeps[session] = 0

    def extend(self, session: bytes) -> None:
        """Restart the wait for a session's confirmation, if one is awaited: the answer or the
        confirmation is still under way."""
        if session in self._sweeps:
            self._sweeps[session] = 0

    def sweep(self) -> Mapping[bytes, int]:
        """Do a periodic check for popped elements whose delivery no gateway has confirmed. Forget
        the sessions that have confirmed theirs. Return those that have stayed unconfirmed for
        `SWEEPS_MAX` checks, each with its last sequence number, the newest first."""
        rows, silent = self.machine.sessions.rows, {}
        for session, sweeps in reversed(list(self._sweeps.items())):
            self._sweeps[session] = sweeps + 1
            if not _WITH_POPS.match(row := rows.get(session, b""), ROW_HEAD_BYTES):
                del self._sweeps[session]
            elif sweeps >= SWEEPS_MAX:
                silent[session] = ROW_HEAD.unpack_from(row)[0]
        return silent
