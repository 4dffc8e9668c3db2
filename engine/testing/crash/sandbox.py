"""A process that runs the program or its check on a copy of the user's folder.

The test sends it msgpack arrays [whether it is the only sandbox at work, name of a method of
`Sandbox`, argument, …]. It receives [result, error, path]. A path means that the request must be
repeated alone, since it changes that file outside the folder.
"""

from __future__ import annotations

import os
import signal
import socket
import stat
import sys
import tempfile
import time
from collections.abc import Container, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Any, NoReturn

import msgpack  # type: ignore[import-untyped]

from engine.errors import EngineError
from engine.record import Record
from engine.runtime.packets import (
    receive_packet,
    send_packet,
)
from engine.runtime.system import adopt_orphans
from engine.testing.chaos.keeper_process import exit_after
from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.check_output import read_ends
from engine.testing.crash.contents import Contents
from engine.testing.crash.failures import Hit, Injection
from engine.testing.crash.folders import FolderWriter, is_within, read_tree
from engine.testing.crash.injector import Injector
from engine.testing.crash.isolation import MountBorder, mount_privately, real_name
from engine.testing.crash.mappings import files_open_for_writing, make_mappings_private
from engine.testing.crash.outside_changes import NeedsToBeAlone, NeedsWritesTraced, OutsideChanges
from engine.testing.crash.outside_observer import OutsideObserver
from engine.testing.crash.prepared_files import Preparation
from engine.testing.crash.python_site import sitecustomize
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.settings import (
    EXIT_CODE_VARIABLE,
    STREAM_VARIABLES,
    CrashSettings,
    Runnable,
)
from engine.testing.crash.sources import PrintedOutput, Stacks
from engine.testing.crash.tracer import (
    WAKE_SIGNALS,
    Observation,
    StoppedCall,
    Tracer,
)
from engine.testing.crash.tree import (
    BYTES_MAX,
    FileOperation,
    Source,
    State,
    Tree,
    Undecided,
    differences,
    digest,
)
from engine.testing.crash.undo_log import Inode, store_of

GRACE_SECONDS = 10.0
"""Time for which the program's other processes may keep running after its main process has
exited."""
ERRORS = "surrogateescape"
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


def send_message(channel: socket.socket, message: Sequence[object]) -> None:
    """Send a request or a reply. If the other process has ended, the next read shows that."""
    with suppress(ConnectionError):
        send_packet(channel, msgpack.packb(message, default=_pack, unicode_errors=ERRORS))


def receive_message(channel: socket.socket) -> Any:
    """Return the next message, or None once the channel is closed. Records and lists arrive as
    tuples."""
    if packet := receive_packet(channel):
        return msgpack.unpackb(packet, use_list=False, ext_hook=_unpack, unicode_errors=ERRORS)
    return None


def _pack(contents: Contents) -> Any:
    return msgpack.ExtType(0, msgpack.packb((contents.size, contents.pages)))


def _unpack(_: int, packed: bytes) -> Contents:
    return Contents(*msgpack.unpackb(packed, strict_map_key=False))


class CheckOutcome(Record):
    """Result of running the check in one crash state or, if there is no check, of running the
    program again."""

    exit_code: int | None
    """Exit code of the process; None if it timed out."""
    output: str
    seconds: float
    difference: str = ""
    """If the program ran again in place of a check: the first difference between the files that it
    left and those of a run without a crash."""
    folder_digest: int = 0
    leftover: str = ""
    """Path of a temporary file that the crash left behind and the program's next run did not
    remove."""

    @property
    def has_failed(self) -> bool:
        return self.exit_code != 0 or bool(self.difference)


class RecordedRun(Record):
    outcome: CheckOutcome
    operations: Sequence[FileOperation]
    printed: tuple[bytes, bytes]
    notes: Sequence[str] = ()
    hit: Hit | None = None
    has_unseen_syncs: bool = False
    """True if the program used io_uring or Linux's AIO, whose syncs the recorder cannot see."""
    preparations: Sequence[Preparation] = ()

    @classmethod
    def of(cls, message: Sequence[Any]) -> RecordedRun:
        outcome, operations, printed, notes, hit, has_unseen_syncs, prepared = message
        operations = [FileOperation._make((*one[:-1], Source(*one[-1]))) for one in operations]
        if hit is not None:
            hit = Hit._make((*hit[:-1], Source(*hit[-1])))
        outcome, prepared = CheckOutcome(*outcome), [*map(Preparation._make, prepared)]
        return cls(outcome, operations, printed, notes, hit, has_unseen_syncs, prepared)


def descriptors_within(folder: str) -> dict[int, str]:
    """Return the path of each file within `folder` that this process has open, by descriptor."""
    found = {}
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):
            if is_within(path := os.readlink(f"/dev/fd/{name}"), folder):
                found[int(name)] = path
    return found


class _LookObserver(MountBorder):
    """Observer that notices whether a program opens or inspects one of `paths`. A path that ends in
    "/" counts only if it is opened, as for listing a folder."""

    verbs = MountBorder.verbs | {"open", "look"}

    def __init__(self, folder: str, copy: str, paths: Sequence[str]) -> None:
        super().__init__(folder, copy)
        self._paths = {f"{folder}/{path}" for path in paths}
        self.has_looked = False

    def observe(self, call: StoppedCall) -> Observation:
        if not self.has_looked and call.verb in ("open", "look", "rename", "link"):
            path = real_name(call.path())
            paths = {path, os.path.realpath(path) if os.path.islink(path) else path}
            paths |= {f"{path}/" for path in paths if call.verb == "open"}
            self.has_looked = bool(paths & self._paths)
        yield from super().observe(call)


class Sandbox:
    """Runs the program or the check on a private copy of the user's folder, on request of the test.

    Each request calls one of the public methods. In a `State` that is passed to a method, None in
    place of a file's contents stands for its contents in `tree`.
    """

    def __init__(
        self,
        settings: CrashSettings,
        tree: Tree,
        cwd: str,
        stdin: int,
        streams: Container[Inode],
        own: str,
    ) -> None:
        self._settings, self._tree, self._cwd, self._stdin = settings, tree, cwd, stdin
        self._own, self._folder, self._copy = own, settings.folder, ""
        self._writer = FolderWriter(own + "/copy")
        work, number = os.path.split(own)
        inherited = {fd: one for fd, one in files_open_for_writing().items() if one not in streams}
        log = f"{store_of(work)}/{number}"
        self._outside = OutsideChanges(self._folder, log, streams, inherited)
        self._initial, self._expected = tree.state(), State()
        # Python's own cache is not under test.
        self._variables = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}

    def serve(self) -> None:
        """Answer the requests on stdin until it is closed."""
        channel = socket.socket(fileno=os.dup(0))
        adopt_orphans()
        signal.pthread_sigmask(signal.SIG_BLOCK, WAKE_SIGNALS)
        for fd in descriptors_within(self._folder):
            os.set_inheritable(fd, False)
        if callable(self._settings.program) or callable(self._settings.check):
            make_mappings_private()
        while request := receive_message(channel):
            self._outside.is_alone, name, *arguments = request
            send_message(channel, self._reply(name, arguments))

    def _reply(self, name: str, arguments: Sequence[Any]) -> tuple[Any, str, str]:
        try:
            with self._outside.undone():
                result = getattr(self, name)(*arguments)
        except NeedsWritesTraced:
            return self._reply(name, arguments)
        except NeedsToBeAlone as need:
            return None, "", need.args[0]
        except EngineError as error:
            return None, str(error).removesuffix("."), ""
        except OSError as error:
            return None, f"{error.filename or self._own} cannot be used ({error.strerror})", ""
        return result, "", ""

    def isolate(self) -> bool:
        """Mount a private copy over the user's folder, and return whether the system allowed
        that."""
        os.makedirs(copy := self._own + "/copy")
        is_same_device = os.stat(copy).st_dev == os.stat(self._folder).st_dev
        try:
            mount_privately(copy, self._folder)
        except OSError:
            return False
        self._copy = copy if is_same_device else ""
        return True

    def work_in_place(self) -> None:
        """Write the copy at the path of the user's folder, instead of mounting it there. The
        original must have been renamed before."""
        os.mkdir(self._own)
        self._writer = FolderWriter(self._folder)

    def record(self, timeout: float) -> RecordedRun:
        self._enter(self._initial)
        with PrintedOutput() as output, Stacks(self._own + "/stacks") as stacks:
            recorder = Recorder(self._folder, self._tree, self._copy, output, stacks)
            observer = OutsideObserver(recorder, self._outside, sees_reads=not self._settings.check)
            tracer = Tracer(observer, timeout, GRACE_SECONDS)
            outcome, (stdout, stderr) = self._trace(tracer, self._stdin, output, stacks)
            operations = recorder.finish() if (code := outcome.exit_code) == 0 else []
        if not self._settings.check and code == 0:
            for path in self._outside.consumed(observer.read):
                raise Undecided(
                    f"the program consumes {path}, so the next run depends on a file outside the "
                    "folder: test a folder that contains both, or give a check"
                )
        notes = _notes_on_outside(self._outside.changed(), recorder.moved_in)
        if tracer.has_expired and code is not None:
            notes.append(f"processes that outlived the program by {GRACE_SECONDS:g} s were killed")
        if self._settings.check and stderr and not stdout:
            notes.append("the program printed only to stderr, which is not on the check's stdin")
        unseen, prepared = recorder.uses_async_io, recorder.prepared.entered
        return RecordedRun(outcome, operations, (stdout, stderr), notes, None, unseen, prepared)

    def rerun(
        self, timeout: float, injection: Sequence[Any], stable_names: Sequence[str]
    ) -> RecordedRun:
        """Run and record the program again from the initial state, with one injected error or
        signal."""
        self._enter(self._initial)
        with (
            PrintedOutput() as output,
            Stacks(self._own + "/stacks") as stacks,
            open(self._stdin_again(), "rb") as stdin,
        ):
            injector = Injector(
                *(self._folder, self._tree, self._copy, output, stacks),
                *(Injection.of(injection), set(stable_names)),
            )
            observer = OutsideObserver(injector, self._outside)
            injector.tracer = Tracer(observer, timeout, GRACE_SECONDS)
            outcome, printed = self._trace(injector.tracer, stdin.fileno(), output, stacks)
            run = RecordedRun(outcome, injector.finish(), printed, hit=injector.hit)
            return run._replace(preparations=injector.prepared.entered)

    def _trace(
        self, tracer: Tracer, stdin: int, output: PrintedOutput, stacks: Stacks
    ) -> tuple[CheckOutcome, tuple[bytes, bytes]]:
        """Run the program, and return its outcome, and its stdout and stderr."""
        streams, began = (stdin, *output.descriptors), time.monotonic()
        variables = self._variables | stacks.variables | output.variables
        code = tracer.run(partial(_become, self._settings.program, variables, streams))
        output.read()
        stdout, stderr = map(bytes, output.streams)
        text = read_ends(BytesIO(stderr or stdout))
        return CheckOutcome(code, text, time.monotonic() - began), (stdout, stderr)

    def _stdin_again(self) -> str:
        """Return the path from which a repeated run reads its stdin: the original stdin if that is
        a file, or else /dev/null, because a pipe cannot be read twice."""
        is_file = stat.S_ISREG(os.fstat(self._stdin).st_mode)
        return f"/proc/self/fd/{self._stdin}" if is_file else os.devnull

    def expect(self, state: State) -> None:
        """Remember the folder contents that the program leaves without a crash. The contents after
        later runs are compared with them."""
        self._expected = self._settings.without_ignored(self._complete(state))

    def check(self, message: Sequence[Any], timeout: float) -> CheckOutcome:
        """Write a crash state to the folder, and run the check on it. Without a check, run the
        program again and compare its files with the expected ones."""
        observer = MountBorder(self._folder, self._copy)
        outcome = self._run(given := CheckInput(*message), timeout, observer)
        if self._settings.check:
            return outcome
        found = State()
        with suppress(FileNotFoundError):
            found = self._settings.without_ignored(read_tree(self._folder, 3 * BYTES_MAX).state())
        left = (found.keys() & given.state.keys()) - self._expected.keys() - self._initial.keys()
        found = {path: item for path, item in found.items() if path not in left}
        difference = " ".join(min(differences(self._expected, found).items(), default=()))
        return CheckOutcome(*outcome[:3], difference, digest(found), min(left, default=""))

    def looks_at(self, message: Sequence[Any], timeout: float, paths: Sequence[str]) -> bool:
        """Run the check, and return whether it opened or inspected one of these paths."""
        observer = _LookObserver(self._folder, self._copy, paths)
        self._run(CheckInput(*message), timeout, observer)
        return observer.has_looked

    def _run(self, given: CheckInput, timeout: float, observer: MountBorder) -> CheckOutcome:
        self._enter(self._complete(given.state))
        variables, stdin, grace = dict(self._variables), self._stdin_again(), GRACE_SECONDS
        if self._settings.check:
            variables[EXIT_CODE_VARIABLE] = str(given.exit_code)
            for name, data in zip(STREAM_VARIABLES, given.printed, strict=True):
                variables[name] = f"{self._own}/{name[-6:].lower()}"
                with _new_file(variables[name]) as file:
                    file.write(data)
            stdin, grace = variables[STREAM_VARIABLES[0]], 0
        runnable = self._settings.check or self._settings.program
        with open(stdin, "rb") as source, _new_file(self._own + "/output") as output:
            streams, began = (source.fileno(), output.fileno(), output.fileno()), time.monotonic()
            start = partial(_become, runnable, variables, streams)
            code = Tracer(OutsideObserver(observer, self._outside), timeout, grace).run(start)
            seconds = time.monotonic() - began
            return CheckOutcome(code, read_ends(output), seconds)

    def _enter(self, state: State) -> None:
        self._writer.write(state)
        os.chdir(self._cwd)  # by its path, which may lead into the copy

    def _complete(self, state: State) -> State:
        return {
            path: (node, attributes, self._tree.frozen(node) if data is None else data)
            for path, (node, attributes, data) in state.items()
        }


def _notes_on_outside(changed: list[str], moved_in: list[tuple[str, bool]]) -> list[str]:
    notes, temporary = [], os.path.realpath(tempfile.gettempdir())
    if changed:
        more = f" and {len(changed) - 1:,} more" if len(changed) > 1 else ""
        notes.append(f"changes outside the folder were undone, and not tested: {changed[0]}{more}")
    if refused := [path for path, has_failed in moved_in if has_failed]:
        notes.append(
            f"{refused[0]} cannot be renamed into the folder from its file system: the result may "
            "differ where both are on one"
        )
    elif any(is_within(path, temporary) for path, _ in moved_in):
        notes.append(
            "files are renamed from TMPDIR into the folder: the result may differ where TMPDIR is "
            "on another file system"
        )
    return notes


def _new_file(path: str) -> Any:
    """Replace a file by a new, empty one, and return it opened. Truncating it instead would make
    ext4 flush it to the disk."""
    with suppress(FileNotFoundError):
        os.unlink(path)
    return open(path, "a+b")


def _become(runnable: Runnable, variables: dict[str, str], streams: Sequence[int]) -> NoReturn:
    """Run a command or a function in this forked process."""

    def run() -> None:
        os.setpgid(0, 0)  # a script may signal its whole group
        for target, stream in enumerate(streams):
            os.dup2(stream, target)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        if callable(runnable):
            signal.signal(signal.SIGINT, signal.default_int_handler)  # the keeper has reset it
            os.environ.update(variables)
            sys.stdin, sys.dont_write_bytecode = open(0, errors="replace", closefd=False), True
            sitecustomize.register()
            runnable()
            return
        for number in IGNORED_BY_PYTHON:
            signal.signal(number, signal.SIG_DFL)
        try:
            os.execvpe(runnable[0], list(runnable), variables)
        except OSError as error:
            sys.exit(f"{runnable[0]} cannot be started: {error.strerror}")

    exit_after(run)
