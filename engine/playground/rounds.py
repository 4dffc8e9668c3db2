"""Word count of the playground: runs the job round after round, and checks each output.

A round is one `engine mr run --status`, whose status page reports the progress and the workers. The
output of the last finished round is compared with that of a run without faults. The comparison is
repeated until the next round ends, so a later change to the files is found as well.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event, RLock
from time import monotonic
from typing import Any

from engine.corpora.generate import generate
from engine.errors import JobFailed, RefusedError
from engine.kv.admin.supervisor import last_error_message, replica_environment
from engine.playground.job import BYTES_PER_SECOND
from engine.playground.replicas import ALLOWED_ACTIONS, signal_process
from engine.runtime.system import guard_before_exec
from engine.testing.chaos.process_group import DOWN, PAUSED, process_state
from engine.web.http_server import HOST

JOB = "engine.playground.job:SlowWordCount"
WORKERS = 3
POLL_SECONDS = 0.25
RETRY_SECONDS = 3.0
"""Pause after a round that has failed."""
HISTORY_ROUNDS = 3
OUTPUT_FILES = "mr-out-*"


class JobProcess:
    """Process of one `engine mr run`, which the kernel kills when the calling thread ends."""

    def __init__(self, job: str, output: Path, flags: Sequence[str], env: dict[str, str]) -> None:
        self.output, self.started_at = output, monotonic()
        self._result, self._log = output.with_name("job.json"), output.with_name("job.log")
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "mr", "run", job]
        command += [str(output.with_name("text")), "--out", str(output), "--reducers", str(WORKERS)]
        with open(self._result, "wb") as result, open(self._log, "wb") as log:
            self.process = subprocess.Popen(
                [*command, "--json", *flags],
                stdin=subprocess.DEVNULL,
                stdout=result,
                stderr=log,
                env=env,
                preexec_fn=guard_before_exec(),  # on macOS it ends with the process group
            )
        self.port = 0
        """Port of the job's status page, or 0 until the job has printed it."""
        self.query = ""
        """The end of that page's address, with its token."""

    def fetch_status(self) -> dict[str, Any] | None:
        """Return the status of the job, or None if its page does not answer."""
        try:
            if not self.port:
                pattern = rb"status page at http://[\d.]+:(\d+)/(\?token=[\w-]+)\s"
                found = re.search(pattern, self._log.read_bytes())
                if found is None:
                    return None
                self.port, self.query = int(found[1]), found[2].decode()
            connection = HTTPConnection(HOST, self.port, timeout=1)
            try:
                connection.request("GET", f"/status.json{self.query}")
                return dict(json.load(connection.getresponse()))
            finally:
                connection.close()
        except OSError, HTTPException, ValueError:
            return None

    def result(self) -> dict[str, Any]:
        """Return the JSON summary that the job printed when it ended, or only an `error` if it
        printed none. `error` is None if the job has succeeded."""
        try:
            return dict(json.loads(self._result.read_bytes()))
        except OSError, ValueError:
            code = self.process.returncode
            ending = f"signal {-code}" if code < 0 else f"code {code}"
            message = last_error_message(str(self._log), 0) if code > 0 else ""
            return {"error": message or f"The coordinator ended with {ending}."}


class Rounds:
    """Runs the playground's word count repeatedly in a folder, and checks each output.

    Methods are thread-safe, but only the main thread may call `prepare` and `check`. Workers are
    numbered by their slot on the page; a replacement takes over the slot of the worker that ended.
    """

    def __init__(self, folder: str, round_seconds: int, log: Callable[[str], None]) -> None:
        self._folder, self._log, self._lock = Path(folder), log, RLock()
        self._text_bytes = WORKERS * BYTES_PER_SECOND * round_seconds
        self._environment = replica_environment()
        self._job: JobProcess | None = None
        self._number, self._start_at = 0, 0.0
        self._status: dict[str, Any] = {}
        self._pids = [0] * WORKERS
        self._reference: dict[str, bytes] = {}
        self._text: dict[str, int] = {}
        self._finished: tuple[Path, dict[str, Any]] | None = None
        """The output folder and the history entry of the last round that succeeded."""
        self._history: list[dict[str, Any]] = []
        self._compared = 0
        self._differences: dict[int, str] = {}
        self._is_loss_pending = False

    def prepare(self) -> None:
        """Generate the input text, and count its words once without faults, as the reference for
        later outputs. Raises EngineError."""
        generate(str(self._folder / "text"), self._text_bytes)
        job = JobProcess("wordcount", self._folder / "undisturbed", (), self._environment)
        job.process.wait()
        if error := (result := job.result())["error"]:
            raise JobFailed(f"The undisturbed word count failed: {error}")
        self._reference = read_output(job.output)
        self._text = {name: result[name] for name in ("bytes", "words", "distinct")}

    # --- rounds ----------------------------------------------------------------------------------

    def check(self) -> None:
        """If the running word count has ended, record its result. Start the next word count when it
        is due."""
        with self._lock:
            if self._job is not None and self._job.process.poll() is not None:
                job, self._job = self._job, None
                self._status, self._pids = {}, [0] * WORKERS
                self._finish(job)
            if self._job is None and monotonic() >= self._start_at:
                self._number += 1
                report = str(self._folder / "report.json")  # or each round would leave its own
                flags = ("--workers", str(WORKERS), "--status", "--report", report)
                output = self._folder / f"round-{self._number}"
                self._job = JobProcess(JOB, output, flags, self._environment)

    def _finish(self, job: JobProcess) -> None:
        result = job.result()
        entry = {
            "round": self._number,
            "seconds": round(monotonic() - job.started_at, 1),
            "deaths": result.get("deaths"),
            "result": "failed" if result["error"] else "identical",
        }
        self._history = [entry, *self._history][:HISTORY_ROUNDS]
        if result["error"]:
            self._log(f"Round {self._number} failed and published no counts: {result['error']}")
            self._start_at = monotonic() + RETRY_SECONDS
            shutil.rmtree(job.output, ignore_errors=True)
            return
        self._compare()  # a last time, before that output is removed
        if self._finished is not None:
            shutil.rmtree(self._finished[0], ignore_errors=True)
        self._finished = job.output, entry
        self._compared += 1
        if self._is_loss_pending:
            self._is_loss_pending = False
            self._log(remove_one_word(job.output))
        self._compare()
        if entry["result"] == "identical":
            self._log(f"Round {self._number} has the same counts as the undisturbed run.")

    def _compare(self) -> None:
        if self._finished is None or self._finished[1]["round"] in self._differences:
            return
        output, entry = self._finished
        if difference := find_difference(read_output(output), self._reference):
            entry["result"] = "different"
            sentence = f"Round {entry['round']} differs from the undisturbed run: {difference}."
            self._differences[entry["round"]] = sentence
            self._log(f"The check found a loss. {sentence}")

    def poll_until(self, stopped: Event) -> None:
        """Poll the status of the running job, and check the last output again each time, until
        `stopped` is set."""
        while not stopped.wait(POLL_SECONDS):
            job = self._job
            status = job.fetch_status() if job is not None else None
            with self._lock:
                if status is not None and job is self._job:
                    self._status = status
                    self._place_workers([one["pid"] for one in status["workers"] if one["alive"]])
                self._compare()

    def _place_workers(self, alive: list[int]) -> None:
        """Give each new worker process a slot on the page that is empty or whose worker has
        ended."""
        new = [pid for pid in alive if pid and pid not in self._pids]
        free = [place for place, pid in enumerate(self._pids) if not pid or pid not in alive]
        for place, pid in zip(free, new, strict=False):
            if self._pids[place]:
                self._log(f"The coordinator replaced worker {place + 1} with process {pid}.")
            self._pids[place] = pid

    # --- actions ---------------------------------------------------------------------------------

    def act(self, action: str, number: int) -> str:
        """Kill, pause, continue or restart the worker `number`. Return a sentence for the page's
        log. Raises RefusedError."""
        with self._lock:
            return signal_process(action, f"worker {number}", self._pids[number - 1])

    def plant_loss(self) -> str:
        """Corrupt one count in the last round's output, to show that the check notices. If there is
        no output yet, do so when the first round ends. Return a sentence for the page's log."""
        with self._lock:
            if self._finished is None:
                self._is_loss_pending = True
                return "There is no output yet: a count will be altered when this round ends."
            try:
                return remove_one_word(self._finished[0])
            except OSError, ValueError:
                raise RefusedError("The output is already damaged: repair it first.") from None

    def repair(self) -> int:
        """Restore the correct counts in the output of the last word count, and clear the record of
        wrong outputs. Return how many runs of the word count had been found wrong."""
        with self._lock:
            if not self._differences or self._finished is None:
                return 0
            restore_output(self._finished[0], self._reference)
            for entry in self._history:
                if entry["round"] in self._differences:
                    entry["result"] = "repaired"
            number, self._differences = len(self._differences), {}
            return number

    def as_json(self) -> dict[str, Any]:
        """Return the job's state for the page: progress, workers, results, and under "problem" what
        currently disturbs the job ("" if nothing does)."""
        with self._lock:
            states = [process_state(pid) for pid in self._pids]
            workers = [
                {
                    "id": place + 1,
                    "pid": None if state == DOWN else pid,
                    "state": state,
                    "actions": ALLOWED_ACTIONS.get(state, ()),
                }
                for place, (pid, state) in enumerate(zip(self._pids, states, strict=True))
            ]
            port, query = (self._job.port, self._job.query) if self._job is not None else (0, "")
            return {
                **self._text,
                "round": self._number,
                "phase": self._status.get("phase"),
                "bytes_done": self._status.get("bytes_done", 0),
                "deaths": self._status.get("deaths", 0),
                "status_page": f"http://{HOST}:{port}/{query}" if port else None,
                "workers": workers,
                "history": [dict(entry) for entry in self._history],
                "compared": self._compared,
                "losses": list(self._differences.values()),
                "problem": self._problem(states),
            }

    def _problem(self, states: list[str]) -> str:
        if self._job is None and self._history:
            return f"Round {self._number} failed and published no counts; the next one starts soon."
        if paused := states.count(PAUSED):
            return (
                f"{paused} of {WORKERS} workers {'is' if paused == 1 else 'are'} paused. The "
                "coordinator gives the tasks of a paused worker to others, or replaces it."
            )
        if self._is_loss_pending:
            return "A count will be altered when this round ends."
        return ""


# --- comparison with the output of an undisturbed run ---------------------------------------------


def read_output(folder: Path) -> dict[str, bytes]:
    """Return the content of a job's output files by name, without those that cannot be read."""
    files = {}
    for path in sorted(folder.glob(OUTPUT_FILES)):
        try:
            files[path.name] = path.read_bytes()
        except OSError:
            continue
    return files


def find_difference(output: dict[str, bytes], reference: dict[str, bytes]) -> str:
    """Return the first difference between two outputs as a phrase, or "" if they are identical."""
    for name in sorted(output.keys() | reference.keys()):
        if name not in output or name not in reference:
            return f"{name} is {'missing' if name in reference else 'an additional file'}"
        if output[name] == reference[name]:
            continue
        found, expected = _counts(output[name]), _counts(reference[name])
        for word in (*expected, *found):
            if found.get(word) != expected.get(word):
                counts = f"{found.get(word, '0'):.20} instead of {expected.get(word, '0')}"
                return f"the count of {word[:40]!r} is {counts}"
        return f"{name} has repeated or reordered lines"
    return ""


def _counts(content: bytes) -> dict[str, str]:
    lines = [line.partition(" ") for line in content.decode(errors="replace").splitlines()]
    return {word: count for word, _, count in lines}


def remove_one_word(folder: Path) -> str:
    """Subtract 1 from the largest count in an output file, and return a sentence about it. Raises
    OSError, or ValueError if the file has no counts."""
    path = min(folder.glob(OUTPUT_FILES))
    counts = _counts(path.read_bytes())
    word = max(counts, key=lambda word: int(counts[word]))
    counts[word] = str(int(counts[word]) - 1)
    path.write_bytes("".join(f"{word} {count}\n" for word, count in counts.items()).encode())
    return f"Planted a loss: subtracted 1 from the count of {word!r} in {folder.name}/{path.name}."


def restore_output(folder: Path, reference: dict[str, bytes]) -> None:
    """Replace an output with the files of the undisturbed run. Raises OSError."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, content in reference.items():
        (folder / name).write_bytes(content)
