"""The helper process in which libraries extract the text of a worker's documents, one at a time.

A parser may crash, or need far more time and memory than the size of a document suggests. A
separate process can be limited in both, and the worker can renew its lease while it waits.

The two exchange msgpack over a socket. A request consists of the document's bytes in several
messages, followed by (kind, function, arguments). The reply is (status, text, reason). The helper
exits when its socket is closed.
"""

from __future__ import annotations

import os
import select
import signal
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from importlib import import_module
from io import BytesIO
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import JobFailed
from engine.mapreduce.inputs.extraction.charsets import MALFORMED
from engine.mapreduce.inputs.extraction.kinds import KINDS, NoText, PartialText, Refusal
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.runtime.packets import (
    PacketReader,
    receive_packet,
    send_packet,
)

MEMORY_BYTES = 512 << 20
"""Memory that the helper process may use to extract the text of one document, in addition to the
size of that document."""
SECONDS_MIN = 5
"""Seconds of CPU time that extracting any document may take. `Kind.seconds_per_mb` are added for
each MB of its size."""
_TEXT, _NO_TEXT, _REFUSED, _FAILED, _BROKEN = range(5)
"""The status of a reply. From `_FAILED` on, the helper may be unsound, and is replaced."""
_BEAT_MS = 200
_CRASHES = (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGTRAP)
_TOO_MUCH_MEMORY = f"over the limit of {MEMORY_BYTES >> 20} MiB of memory for one document"


class ProcessKilled(JobFailed):
    """Raised if the helper process that extracts text has ended, and the document was not the
    cause. For example, another program may have killed it."""


@cache
def function_of(name: str) -> Any:
    """Import and return the function with a name of the form `module:function`, as the fields of
    `Kind` hold them."""
    module, _, function = name.partition(":")
    return getattr(import_module(f"{__package__}.{module}"), function)


def _seconds_max(kind: str, size: int) -> int:
    return SECONDS_MIN + KINDS[kind].seconds_per_mb * size // 1_000_000


class ExtractionProcess:
    """A worker's handle to its helper process for extracting text. The process starts with the
    first document."""

    def __init__(self, beat: Callable[[], None]) -> None:
        self._beat = beat
        self._process: Any = None

    def __del__(self) -> None:
        if self._process is not None and self._owner == os.getpid():
            self.close()

    def extract(
        self, kind: str, pieces: Iterable[bytes], arguments: tuple[Any, ...], function: str = ""
    ) -> bytes | PartialText:
        """Return the text of a document as UTF-8. `function` replaces `Kind.extract`. Raises
        Refusal, NoText and ProcessKilled."""
        if self._process is None:
            self._start()
        size, limit, reply = 0, KINDS[kind].bytes_max, None
        try:
            for piece in pieces:
                if (size := size + len(piece)) > limit:
                    raise Refusal(KINDS[kind].too_large)
                self._send(piece)
            self._send((kind, function or KINDS[kind].extract, arguments))
            reply = self._receive()
        finally:
            code = self.close() if reply is None or reply[0] >= _FAILED else None
        if reply is None:
            if code == -signal.SIGPROF:
                raise Refusal(f"over the limit of {_seconds_max(kind, size)} s of CPU time")
            if code and -code in _CRASHES:  # as libraries do when they get no memory
                raise Refusal(f"{_TOO_MUCH_MEMORY}, or has crashed its parser")
            raise ProcessKilled(f"The process that extracts text has ended with code {code}.")
        status, text, reason = reply
        if status != _TEXT:
            raise {_NO_TEXT: NoText, _BROKEN: JobFailed}.get(status, Refusal)(reason)
        return PartialText(text, reason) if reason else text

    def _start(self) -> None:
        from engine.runtime.interpreter import Interpreter, import_name

        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(None)
        self._owner = os.getpid()
        with theirs:
            self._process = Interpreter(import_name(serve), (theirs.fileno(),), ())
        self._replies = PacketReader(self._socket)
        self._packer = msgpack.Packer(unicode_errors="replace")
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)

    def _send(self, message: object) -> None:
        with suppress(ConnectionError):  # `_receive` notices that the process has ended
            send_packet(self._socket, self._packer.pack(message))

    def _receive(self) -> Any:
        while not self._replies.has_ended:
            self._beat()
            if self._poll.poll(_BEAT_MS) and (replies := self._replies.read()):
                return msgpack.unpackb(replies[0])
        return None

    def close(self) -> int | None:
        """End the helper process, and return its exit code, or None if it was not running."""
        process, self._process = self._process, None
        if process is None:
            return None
        self._socket.close()
        process.kill()
        process.join()
        process.close()
        return process.exitcode  # type: ignore[no-any-return]


def serve(descriptor: int) -> None:
    """Run the helper process: answer the worker's requests to extract text, until the worker closes
    the socket `descriptor`."""
    import gc
    import resource

    from engine.runtime.system import limit_memory, parent_death_signal

    parent_death_signal(signal.SIGKILL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    silence = os.open(os.devnull, os.O_WRONLY)
    for stream in (1, 2):  # to which libraries write before they crash
        os.dup2(silence, stream)
    gc.set_threshold(50_000, 10, 50)
    gc.enable()
    bytes(16 << 20)  # after this, glibc keeps freed memory instead of faulting it in again
    given = resource.getrlimit(resource.RLIMIT_DATA)
    connection, document = socket.socket(fileno=descriptor), BytesIO()
    connection.settimeout(None)
    while packet := receive_packet(connection):
        request = msgpack.unpackb(packet, use_list=False)
        if isinstance(request, bytes):
            document.write(request)
            continue
        kind, function, arguments = request
        size = document.tell()
        if not 0 <= given[0] <= MEMORY_BYTES + size:
            limit_memory(resource.RLIMIT_DATA, (MEMORY_BYTES + size, given[1]))
        signal.setitimer(signal.ITIMER_PROF, _seconds_max(kind, size))
        reply = _extract(kind, function, document.getvalue(), arguments)
        signal.setitimer(signal.ITIMER_PROF, 0)
        limit_memory(resource.RLIMIT_DATA, given)
        send_packet(connection, msgpack.packb(reply, unicode_errors="replace"))
        document = BytesIO()
    os._exit(0)


def _extract(
    kind: str, function: str, data: bytes, arguments: tuple[Any, ...]
) -> tuple[int, bytes, str]:
    try:
        result = function_of(function)(data, *arguments)
        text, reason = result if isinstance(result, PartialText) else (result, "")
        text = text if isinstance(text, bytes) else text.encode("utf-8", "replace")
    except NoText:
        return _NO_TEXT, b"", ""
    except Refusal as error:
        return _REFUSED, b"", str(error)
    except MemoryError:
        return _FAILED, b"", _TOO_MUCH_MEMORY
    except RecursionError:
        return _FAILED, b"", "nested too deeply"
    except ImportError as error:
        reason = f"A package that reads {kind} cannot be imported ({error}); install it again."
        return _BROKEN, b"", reason
    except BaseException as error:  # libraries have many errors for bad data, and Rust panics
        return _FAILED, b"", f"damaged ({str(error) or type(error).__name__:.200})"
    if len(text) > RECORD_BYTES_MAX:
        return _REFUSED, b"", f"over the limit of {RECORD_BYTES_MAX >> 20} MiB of text"
    return _TEXT, with_invalid_bytes(text), reason


def with_invalid_bytes(text: bytes) -> bytes:
    """Replace each `MALFORMED` in an extracted text by a byte that is invalid in UTF-8."""
    return text.replace(MALFORMED, b"\xff") if MALFORMED[0] in text else text
