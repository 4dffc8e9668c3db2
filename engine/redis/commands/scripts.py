"""Lua scripts of client libraries, known by their SHA-1 digests and rewritten in Python.

A release of a client library always sends the same texts, so the digest of a text selects the
function to run. These scripts need neither lupa nor the Lua process.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence

from engine.record import Record
from engine.redis.datatypes import keys, strings
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.replies import NOT_AN_INTEGER, CommandError, Reply

Argv = Sequence[bytes]


class Script(Record):
    """Python version of a client library's Lua script. `run` is called with the script's one key,
    and with `arguments` further arguments.

    `line` is the line of the Lua text whose command can fail; Redis names it in the error. With
    `disconnects`, a failure of the store closes the connection, because the library would misread
    an error reply.
    """

    run: Callable[[Keyspace, bytes, Argv], Reply]
    arguments: int
    line: int
    disconnects: bool = False

    def call(self, digest: str, space: Keyspace, args: Sequence[bytes]) -> Reply:
        """Run this Python version of a script. `args` are the name and arguments of the EVAL or
        EVALSHA command. Errors are worded as in Redis 7."""
        try:
            return self.run(space, args[3], args[4:])
        except CommandError as error:
            position = f"script: {digest}, on @user_script:{self.line}."
            raise CommandError(f"{error} {position}") from None


def script_digest(text: bytes) -> str:
    """Return the digest by which EVALSHA names a script."""
    return hashlib.sha1(text, usedforsecurity=False).hexdigest()


def find_known_script(digest: bytes, args: Sequence[bytes]) -> Script | None:
    """Return the Python version of the script with this digest; None if there is none, or if the
    call does not have the numbers of keys and arguments that the script's library uses."""
    script = SCRIPTS.get(digest.decode("latin-1"))
    if script is None or args[2] != b"1" or len(args) != 4 + script.arguments:
        return None
    return script


# --- locks ---------------------------------------------------------------------------------------


def release(space: Keyspace, key: bytes, argv: Argv) -> int:
    """Delete the lock `key` if it holds the caller's token, `argv[0]`. Return 1 if it was deleted,
    and otherwise 0."""
    return int(space.value(key) == argv[0] and space.delete(key))


def make_extend(*, deletes: bool) -> Callable[[Keyspace, bytes, Argv], int]:
    """Return the Python version of the script behind redis-py's `lock.extend`. With `deletes`, a
    time to live of 0 or less deletes the lock, as in redis-py before 8.2."""

    def extend(space: Keyspace, key: bytes, argv: Argv) -> int:
        """Extend a lock's time to live if the lock still holds the caller's token. `argv` is the
        token, a time in milliseconds, and a flag: "0" adds that time to the remaining one, anything
        else replaces it."""
        token, time, replace = argv
        expiry = space.expiry(key) if space.value(key) == token else None
        if expiry is None:
            return 0
        remaining = max(1, expiry.at - space.now)
        if replace == b"0":
            time = b"%.17g" % (_number(time) + remaining)  # as Redis formats Lua numbers
        return _expire(space, key, time, deletes)

    return extend


def make_reacquire(*, deletes: bool) -> Callable[[Keyspace, bytes, Argv], int]:
    """Return the Python version of the script behind redis-py's `lock.reacquire`. With `deletes`, a
    time to live of 0 or less deletes the lock, as in redis-py before 8.2."""

    def reacquire(space: Keyspace, key: bytes, argv: Argv) -> int:
        """Replace a lock's time to live if the lock still holds the caller's token. `argv` is the
        token and the new time in milliseconds."""
        token, time = argv
        return _expire(space, key, time, deletes) if space.value(key) == token else 0

    return reacquire


_pexpire = keys.make_expire("pexpire", "PX")


def _expire(space: Keyspace, key: bytes, time: bytes, deletes: bool) -> int:
    """Set the time to live of the lock `key` to `time` milliseconds, and return 1. If `time` is 0
    or less, delete the lock if `deletes` is set (as redis-py did before 8.2), and otherwise leave
    it unchanged."""
    if deletes or _number(time) > 0:
        _pexpire(space, (b"pexpire", key, time))
    return 1


def _number(text: bytes) -> float:
    """Convert an argument to a number, as Lua would. Raises CommandError if it is not a number."""
    try:
        return float(text)
    except ValueError:
        raise NOT_AN_INTEGER from None


# --- counters ------------------------------------------------------------------------------------


def increment(space: Keyspace, key: bytes, argv: Argv) -> int:
    """Add the number `argv[0]` to the counter `key`, and return the sum. A missing counter starts
    at 0."""
    return strings.add(space, key, parse_integer(argv[0]))


def increment_existing(space: Keyspace, key: bytes, argv: Argv) -> int | None:
    """Add the number `argv[0]` to the counter `key`, and return the sum. Return None if the counter
    does not exist."""
    return None if space.value(key) is None else increment(space, key, argv)


def _counter_script(run: Callable[[Keyspace, bytes, Argv], Reply], line: int) -> Script:
    """Return the `Script` for one of django-redis' increment scripts, implemented by `run`. If the
    store fails, the client's connection is closed instead of getting an error reply. The library
    treats every error reply as an overflow and repeats the increment with GET and SET, which would
    lose the increments of other clients."""
    return Script(run, 1, line, disconnects=True)


SCRIPTS: dict[str, Script] = {
    # redis-py: lock.release; lock.extend and lock.reacquire before 8.2; the same two since 8.2.
    "c3f8721cbb97f72bc19e972846bd7aaf91901658": Script(release, 1, 6),
    "a4e8783852e6b949f9ef3a97212805108459a890": Script(make_extend(deletes=True), 3, 18),
    "1cac51482acf5858da00f6d685d68f886cd6b6b2": Script(make_reacquire(deletes=True), 2, 6),
    "f335028e570b0f7f958d558097d9857b8dd9b09b": Script(make_extend(deletes=False), 3, 21),
    "86adac77e1e4eac7090cbbe12386ad98a2b4124c": Script(make_reacquire(deletes=False), 2, 7),
    # redlock-py 1.0: unlock.
    "4e92fdc63815b3a0a2dd1c1df3694de73607c88d": Script(release, 1, 3),
    # django-redis 7.0: cache.incr of a key that has to exist, and with ignore_key_check.
    "f4a7da3e5d8ea3b46642af08427151cae0190400": _counter_script(increment_existing, 4),
    "4d15273b16b10c15e1d9202cbe93c959ab7d250b": _counter_script(increment, 2),
}
"""Known scripts by the SHA-1 digest of their text."""
