"""Runs of a user's shell command for `engine bench run`."""

from __future__ import annotations

import glob
import os
import re
import shutil
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from engine.bench.growth import Parameter, fill_in
from engine.bench.job_inputs import check_repeatable
from engine.bench.revision import Revision
from engine.bench.rounds import Program, RunOutput, digest_of, run_folder
from engine.bench.stopwatch import STOP_STEP, Launch, Measurement, last_lines, measure_alone
from engine.errors import EngineError, NotFoundError
from engine.mapreduce.scheduling.failure_tracker import describe_exit
from engine.record import Record
from engine.terminal import quote_path

FOLDER_VARIABLE = "ENGINE_BENCH_DIR"
NOT_STARTED = (126, 127)
BROKEN_PIPE = 128 + signal.SIGPIPE


class Command(Record):
    """A command as the user has given it, with placeholders."""

    name: str
    text: str
    preparation: str
    inputs: Sequence[str]
    checks_output: bool
    cwd: Path | None = None
    """The folder of a revision, or None for the current folder."""
    environment: Mapping[str, str] = os.environ


class CommandProgram(Program):
    """A shell command to benchmark, with one value of the benchmark's parameter filled in."""

    samples_threads = True

    def __init__(self, command: Command, parameter: Parameter, value: str) -> None:
        self.command, self.case = command, parameter.label(value, command.name)
        self._values = {parameter.name: value}
        self._input_bytes = 0
        words = re.findall(
            r"""[^\s'"<>|;&=()]+""", parameter.fill(f"{command.text} {command.preparation}", value)
        )
        paths = [os.path.expanduser(word) for word in words if word.strip("/")]
        super().__init__(command.name, f" ({self.case})", paths)

    def set_up(self, folder: Path, measure: Callable[[Launch], Measurement]) -> None:
        (folder / "dir").mkdir()
        if text := self.command.preparation:
            code = measure(self._launch(text, folder)).code
            _check_exit(text, f"preparation{self.label}", folder, code, self.command.cwd)

    def prepare(self, folder: Path, in_duet: bool) -> Launch:
        values = self._values | {"dir": str(folder / "dir")}
        self._input_bytes = sum(_size_of(fill_in(name, values)) for name in self.command.inputs)
        return self._launch(self.command.text, folder)

    def _launch(self, text: str, folder: Path) -> Launch:
        script = fill_in(text, self._values | {"dir": quote_path(folder / "dir")})
        environment = {**self.command.environment, FOLDER_VARIABLE: str(folder / "dir")}
        return Launch(_in_shell(script), folder, environment, cwd=self.command.cwd, is_shell=True)

    def read_output(self, name: str, folder: Path, measurement: Measurement) -> RunOutput:
        _check_exit(self.command.text, name, folder, measurement.code, self.command.cwd)
        outputs = {}
        if self.command.checks_output:
            outputs["the standard output"] = folder / "stdout"
            for path in _files_in(folder / "dir"):
                outputs[f"{{dir}}/{path.relative_to(folder / 'dir')}"] = path
        digests = {output: digest_of(path) for output, path in outputs.items()}
        has_result = any(path.stat().st_size for path in outputs.values())
        stderr = last_lines(folder / "stderr", 1)
        return RunOutput(self._input_bytes, digests, has_result, {}, stderr=stderr)


def build_sides(revision: Revision, text: str, work: Path, progress: Callable[[str], None]) -> None:
    """Run the build step in the revision's folder, and then in the working tree, so that whatever
    it installs elsewhere ends up as the working tree's. Raises EngineError if it fails."""
    for name, cwd in ((revision.name, revision.cwd), ("the working tree", None)):
        progress(f"build of {name}")
        with run_folder(work) as folder:
            launch = Launch(_in_shell(text), folder, revision.environment(), cwd=cwd)
            _check_exit(text, f"build of {name}", folder, measure_alone(launch).code)
    revision.is_built = True


def _in_shell(text: str) -> list[str]:
    """Return the arguments that run `text` in a shell which stops at the first failing step. With
    bash, a failure inside a pipeline counts too."""
    if bash := shutil.which("bash"):
        return [bash, "--norc", "-e", "-o", "pipefail", "-c", "--", text]
    return ["/bin/sh", "-e", "-c", "--", text]


def _check_exit(text: str, name: str, folder: Path, code: int, cwd: Path | None = None) -> None:
    """Raise EngineError if the command has failed. A broken pipe, as in `sort | head`, is no
    failure, unless it may have kept a later step from running."""
    unquoted = re.sub(r"""'[^']*'|"[^"]*"|\\.""", "", text).strip("; \n")
    is_pipeline = "|" in unquoted and not re.search(r"&&|;|\n", unquoted)
    if code == 0 or (code == BROKEN_PIPE and is_pipeline):
        return
    reason = last_lines(folder / "stderr").replace(STOP_STEP, "").rstrip(".") or "no message"
    advice = "correct it, or append `|| true` to the step that may fail"
    if cwd is not None:
        advice = "if the revision's folder lacks a file, use --build or --data"
    elif code in NOT_STARTED:
        advice = "put each command with its arguments in one pair of quotes, and check its name"
    elif code == BROKEN_PIPE:
        reason, advice = "a broken pipe", "if that is intended, begin it with `set +o pipefail;`"
    raise EngineError(
        f"`{text}` ended with {describe_exit(code)} in the {name}: {reason}; {advice}."
    )


def _size_of(name: str) -> int:
    """Return the total size in bytes of an input, which may be a file, a folder or a glob."""
    check_repeatable([name])
    paths = [name] if os.path.exists(name) else glob.glob(name, recursive=True)
    if not paths:
        raise NotFoundError(f"--input {name} does not exist: give a file, a folder or a glob.")
    files = {file for path in paths for file in _files_in(Path(path))}
    return sum(file.stat().st_size for file in files)


def _files_in(path: Path) -> list[Path]:
    return [file for file in (path, *path.rglob("*")) if file.is_file()]
