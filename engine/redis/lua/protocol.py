"""Messages between a replica and its Lua process. They travel in a `MessagePipe`, and the two sides
take turns::

    to the process    0 msgpack [name, digest, text|nil, resp3, words, forget, assume]
                      a reply in RESP                        to CALL, or any other bytes to UNDO
    from the process  msgpack [[words, …], message]
    message           [CALL, words, resp3, read only] | [UNDO] | [DONE, reply] | [ABORT, error]

With `assume`, a script does not wait for the replies to commands such as SET, which reply OK unless
they fail. These commands are sent along with the script's next message. If one of them gets another
reply, the replica undoes the script and starts it again without `assume`.

If a new script arrives in place of a reply, the running script is abandoned. The text of a script
is sent only once; `forget` makes the process drop all texts.
"""

from __future__ import annotations

from collections.abc import Sequence

from engine.record import Record

CPU_SECONDS_MAX = 1.0
"""CPU time of one script after which the Lua process is killed."""
START = b"\0"
CALL, UNDO, DONE, ABORT = range(4)


class LuaCall(Record):
    """Request to the Lua process: a call of EVAL, one of its variants, or SCRIPT LOAD. `resp3` is
    whether the client uses RESP3. `words` are the number of keys, the keys and the arguments."""

    name: str
    digest: bytes
    text: bytes
    resp3: bool
    words: Sequence[bytes]
