"""Runs a replicated class under the faults of `engine.testing.chaos` (`engine chaos CLASS`).

Clients make random calls and record them in `history.jsonl`. The class fails the test if its
replicas differ, if no single object could have given the recorded answers, or if two replays of the
history differ (`class_replay`).
"""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from threading import Thread
from time import monotonic, monotonic_ns
from typing import IO, Any

from engine.errors import EngineError, NoSpaceError, OutcomeUnknown
from engine.kv.client.store import Store
from engine.kv.commands import REVISION_MAX
from engine.replica.client_messages import Status
from engine.replicated.calls import MethodFailed, Outcome
from engine.replicated.client import prepare_call, prepare_commands
from engine.replicated.definition import QUERY, ReplicatedClass
from engine.replicated.model import ClassModel, history_row
from engine.replicated.request_handler import DIFFERS, HALT_ADVICE, REPAIRED
from engine.runtime.health import start_thread
from engine.testing.chaos.invariants import Undecided, Violation, WrongData
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.runner import POLL_SECONDS, STOP_SECONDS, ChaosRun, OnProgress, RunConfig
from engine.testing.chaos.workload import PAUSE_SECONDS, PINNED_SECONDS, SharedState
from engine.testing.kill_tests.class_calls import CallSource
from engine.testing.kill_tests.class_replay import diagnose
from engine.verify.history import Operation
from engine.waiting import Deadline

CLIENTS = 4
"""Number of clients that may use every replica. In addition, each replica has a client of its own
that sends only queries."""
FURTHER_CALLS = 300
"""Number of random calls that are appended to the history before it is replayed. The recorded
history alone is too short if the replicas halted early."""
REPLAY_SECONDS = 120.0


def _raise_if_halted(error: EngineError) -> None:
    if HALT_ADVICE in str(error):
        raise WrongData(str(error).partition(": ")[2].replace(HALT_ADVICE, "")) from None


class ClassChaosRun(ChaosRun):
    """A chaos run of a class, which replicas import as `import_name`."""

    def __init__(
        self,
        config: RunConfig,
        on_progress: OnProgress,
        definition: ReplicatedClass,
        import_name: str,
        calls: CallSource,
    ) -> None:
        super().__init__(config, on_progress)
        self.definition, self._import_name, self._calls = definition, import_name, calls
        # A replica must start even if the replay of its log gives another state, so that the group
        # can detect the difference and name the command.
        self.serve_flags = "--class", import_name, "--accept-replay"
        self.history = self.folder / "history.jsonl"
        self.raised: Counter[str] = Counter()
        """Number of calls that ended with an exception, by method."""
        self.cause = ""
        self.warnings: list[str] = []

    def run(self) -> bool:
        super().run()
        if not self.stopped:
            self.shared.guard(self._replay)
        # The class can serve as its own model only if its replays agree, because its methods have
        # already run in this process and may have changed global state.
        if self.stopped and not self.shared.violations:
            self.shared.guard(self._raise_if_repaired)
        if not self.shared.violations:
            self.shared.guard(self._check_history)
        if self.shared.thread_errors:
            raise self.shared.thread_errors[0]
        return self.verdict == "ok"

    # --- clients ----------------------------------------------------------------------------------

    def _run_workload(self) -> None:
        group = self.group
        servers = {f"c{number}": group.names for number in range(CLIENTS)}
        if QUERY in self.definition.methods.values():
            servers |= {f"at-{name}": [name] for name in group.founders}
        self.nemesis = Nemesis(
            group, self._check_available, clients=list(servers), stop_event=self.stop_event
        )
        shared = self.shared = SharedState(0, self.stop_event, self.nemesis)
        clients: dict[Thread, Store] = {}
        with self.history.open("x", encoding="ascii") as file:
            try:
                for name, members in servers.items():
                    is_pinned = len(members) == 1
                    timeout = PINNED_SECONDS * self.config.factor if is_pinned else None
                    addresses = [*map(group.client_address, members)]
                    store = Store(addresses, timeout=timeout, via=group.via(name))
                    work = partial(self._run_client, name, store, file, only_queries=is_pinned)
                    clients[start_thread(name, partial(shared.guard, work))] = store
                shared.guard(self._warm_up)
                shared.guard(self._inject_faults)
            finally:
                is_healed = not self.stop_event.is_set()
                self.stop_event.set()
                for thread, store in clients.items():
                    thread.join(STOP_SECONDS * self.config.factor if is_healed else 0)
                    store.close()
                    thread.join()
        for check in (self._check_convergence, self._check_traffic):
            if not shared.violations and not shared.thread_errors and not self.stopped:
                shared.guard(check)

    def _run_client(self, name: str, store: Store, file: IO[str], *, only_queries: bool) -> None:
        rng, shared, definition = Random(f"{self.config.seed} {name}"), self.shared, self.definition
        while not self.stop_event.wait(rng.uniform(0, 2 * PAUSE_SECONDS)):
            method, arguments = self._calls(rng)
            if only_queries and definition.methods[method] != QUERY:
                continue
            operation = Operation(name, method, definition.name, arguments, monotonic_ns())
            revision, counter = None, shared.unknown
            try:
                revision, (outcome,) = store.run(prepare_call(definition, method, arguments))
                operation = operation._replace(returned=monotonic_ns(), result=outcome)
                counter = shared.acknowledged
            except OutcomeUnknown:
                pass
            except EngineError as error:
                _raise_if_halted(error)
                # A stop closes the connection while calls are under way.
                counter = shared.unknown if self.stopped else shared.refused
                if isinstance(error, NoSpaceError):
                    with shared.lock:
                        shared.refused_for_space += 1
            with shared.lock:
                counter[method] += 1
                if counter is not shared.refused:
                    print(json.dumps(history_row(definition, operation, revision)), file=file)
                if operation.completed:
                    self._count_outcome(method, operation.result)

    def _count_outcome(self, method: str, outcome: Outcome) -> None:
        """Count a call if it raised an exception. Raises Violation if the outcome is
        `MethodFailed`, which shows a defect of the class."""
        exception, data = outcome
        if exception:
            self.raised[method] += 1
        if exception == MethodFailed.__name__:
            raise Violation(self.definition.codec.unpack(data)[1])

    # --- checks -----------------------------------------------------------------------------------

    def _check_available(self) -> None:
        """Wait until a further command is acknowledged. Raises Violation."""

        def commands() -> int:
            methods = self.definition.methods
            return sum(self.shared.acknowledged[n] for n in methods if methods[n] != QUERY)

        before, deadline = commands(), monotonic() + self._recovery_timeout()
        while commands() == before and not self.stop_event.wait(POLL_SECONDS / 5):
            if monotonic() > deadline:
                raise Violation(
                    f"After {self.injected_faults[-1].kind}, no command was acknowledged within "
                    f"{self._recovery_timeout():.0f} s ({self._describe_replicas()})."
                )

    def _await_watchers(self) -> None:
        """Do nothing: a class has no watches."""

    def _compare_replicas(self) -> dict[str, Status]:
        try:
            return super()._compare_replicas()
        except WrongData:
            self._await_halt()
            raise

    def _check_convergence(self) -> None:
        super()._check_convergence()
        self._raise_if_repaired()

    def _raise_if_repaired(self) -> None:
        """Raise WrongData if the replicas' logs show that one of them differed from the majority
        and was repaired."""
        logs = sorted((self.folder / "replicas").glob("*.log"))
        text = "".join(log.read_text("utf-8", "replace") for log in logs)
        if f" {REPAIRED}: " in text and (found := re.search(f"{DIFFERS}: (.*)", text)):
            name = self.definition.name
            raise WrongData(f"{name} is not deterministic, and a replica was repaired: {found[1]}.")

    def _await_halt(self) -> None:
        """Give replicas whose states differ time to notice that themselves. If they then halt or
        repair one replica, raise WrongData with their message, which names the command at fault.
        Return if they do neither in time."""
        timeout = self._recovery_timeout()
        deadline, request = Deadline(timeout, POLL_SECONDS), prepare_commands([b""], [b""])
        with Store([*map(self.group.client_address, self.group.names)], timeout=timeout) as store:
            while not self.stopped:
                try:
                    store.run(request)
                except EngineError as error:
                    _raise_if_halted(error)
                self._raise_if_repaired()
                if not deadline.wait():
                    return

    def _check_traffic(self) -> None:
        """Raise Undecided if the run tested nothing: every command raised an exception, or the
        faults had no effect."""
        done = self.shared.acknowledged
        idle = [name for name in self.definition.methods if done[name] == self.raised[name]]
        advice = "annotate the parameters, or give --calls"
        if all(name in idle for name, kind in self.definition.methods.items() if kind != QUERY):
            raise Undecided(f"Every command has raised an exception: {advice}.")
        self.warnings += [f"no call of {name} has returned a result: {advice}" for name in idle]
        self._check_faults()

    def _check_history(self) -> None:
        """Check that a single object gives the recorded answers when the calls are applied in the
        order of their revisions. After a stop, check those before the first missing answer."""
        model = ClassModel(self.definition)
        with self.history.open("rb") as file:
            operations = model.read_history(file, str(self.history))
        ordered = [operations[n] for n in model.order_of(operations)]
        if self.stopped:
            cut = min((one.called for one in operations if not one.completed), default=inf)
            earlier = (one for one in ordered if (one.returned or 0) < cut)
            last = max((one.argument.revision for one in earlier), default=-1)
            ordered = [one for one in ordered if one.argument.revision <= last]
        elif len(ordered) < len(operations):
            raise Violation("A command got no response after the last fault was healed.")
        if problem := model.first_problem(ordered):
            raise WrongData(f"The answers are not those of a single object: {problem}.")

    def _replay(self) -> None:
        """Replay the history and further random calls in new processes, to explain a violation or
        to find nondeterminism that the replicas have not shown. Raises WrongData or Undecided."""
        definition, rng = self.definition, Random(self.config.seed)
        path = Path(shutil.copyfile(self.history, self.folder / "replay.jsonl"))
        with path.open("a", encoding="ascii") as file:
            for number in range(FURTHER_CALLS):
                method, arguments = self._calls(rng)
                call = Operation(0, method, "", arguments, 0, 0, ("", definition.codec.pack(None)))
                print(json.dumps(history_row(definition, call, REVISION_MAX + number)), file=file)
        found = diagnose(self._import_name, str(path), REPLAY_SECONDS * self.config.factor)
        path.unlink()
        if found is None:
            raise Undecided("The history could not be replayed in other processes.")
        self.cause = found.cause
        self.warnings += [text for text in found.suspects if text not in found.cause]
        if found.cause and not self.shared.violations:
            raise WrongData(f"{self.definition.name} is not deterministic: its replays differ.")

    def report(self) -> dict[str, Any]:
        shared = self.shared
        return {
            "verdict": self.verdict,
            "violations": list(dict.fromkeys(map(str, shared.violations))),
            "cause": self.cause or None,
            "undecided": [str(error) for error in shared.undecided],
            "warnings": self.warnings,
            "class": self.definition.name,
            "dir": str(self.folder),
            "seed": self.config.seed,
            "replicas": self.config.replicas,
            "seconds": round(self.fault_seconds, 1),
            "faults": dict(sorted(self.nemesis.injected.items())),
            "calls": dict(sorted(shared.acknowledged.items())),
            "raised": dict(sorted((+self.raised).items())),
        }
