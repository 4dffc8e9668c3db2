"""Replicas of the playground: their processes, their roles, and the health of the store."""

from __future__ import annotations

import signal
from collections.abc import Callable
from threading import Event, RLock
from typing import Any

from engine.closeable import Closeable
from engine.errors import RefusedError
from engine.kv.admin.lifecycle import ClusterStart
from engine.kv.admin.supervisor import ReplicaSupervisor
from engine.testing.chaos.process_group import DOWN, PAUSED, RUNNING, process_state, send_signal
from engine.web.status_poller import ClusterStatus, StatusPoller

REPLICAS = 3
MAJORITY = REPLICAS // 2 + 1
POLL_SECONDS = 0.2
FLAGS = ("--timing", "labs", "--segment-bytes", str(1 << 20), "--snapshot-bytes", str(4 << 20))
"""Flags for the playground's replicas. They make elections slow enough to watch, and keep the files
small."""

SIGNALS = {
    "kill": (signal.SIGKILL,),
    "pause": (signal.SIGSTOP,),
    "continue": (signal.SIGCONT,),
    "restart": (signal.SIGTERM, signal.SIGCONT),
}
"""The signals that each action on the page sends to a replica or a worker."""
ALLOWED_ACTIONS = {RUNNING: ("kill", "pause", "restart"), PAUSED: ("kill", "continue", "restart")}
_DONE = {"kill": "Killed", "pause": "Paused", "continue": "Continued", "restart": "Restarted"}


def signal_process(action: str, name: str, pid: int) -> str:
    """Send the signals of an action to a process, and return a sentence about it. Raises
    RefusedError if the action does not apply to the state of the process."""
    state = process_state(pid)
    if action not in ALLOWED_ACTIONS.get(state, ()):
        raise RefusedError(f"Cannot {action} {name}, which is {state}.")
    if not send_signal(pid, *SIGNALS[action]):
        raise RefusedError(f"Cannot {action} {name}, which has ended.")
    return f"{_DONE[action]} {name}: {SIGNALS[action][0].name} to process {pid}."


class Replicas(Closeable):
    """The three replica processes of the playground's store.

    Their `folder` becomes the working directory. A replica that ends stays down until the user
    restarts it. Methods are thread-safe, but only the main thread may call `check`.
    """

    def __init__(self, folder: str, log: Callable[[str], None]) -> None:
        self.folder, self._log, self._lock = folder, log, RLock()
        self._supervisor = ReplicaSupervisor(folder, REPLICAS, FLAGS, restart=False).__enter__()
        self._start = ClusterStart(self._supervisor)
        self._restarting: set[int] = set()
        self._status = ClusterStatus(0.0, (), {}, {})
        self._logged_term = 0

    def close(self) -> None:
        with self._lock:
            for child in self._supervisor.children.values():
                send_signal(child.pid, signal.SIGKILL)  # their data is not kept
            self._supervisor.close()

    def check(self) -> None:
        """Reap the replica processes that have ended, and start those that are waiting for a start
        or a restart."""
        with self._lock:
            for number in sorted(self._restarting):
                if (child := self._supervisor.children[number]).has_stopped:
                    child.start_at = 0.0
                    self._restarting.remove(number)
            self._supervisor.check()

    def has_started(self) -> bool:
        """Return whether the first leader has been elected. Raises EngineError if the store has
        failed to start."""
        return self._start.has_leader()

    def poll_until(self, stopped: Event) -> None:
        """Poll the status of all replicas, and log each newly elected leader, until `stopped` is
        set."""
        with StatusPoller() as poller:
            while not stopped.is_set():
                self._status = status = poller.poll({"": self.folder})[""]
                if status.leader and status.statuses[status.leader].term > self._logged_term:
                    self._logged_term = term = status.statuses[status.leader].term
                    self._log(f"Replica {status.leader} was elected leader of term {term}.")
                stopped.wait(POLL_SECONDS)

    def act(self, action: str, number: int | None) -> str:
        """Kill, pause, continue or restart the replica `number`, or the leader if `number` is None.
        Return a sentence for the page's log. Raises RefusedError."""
        with self._lock:
            name = f"replica {number}"
            if number is None:
                number = self.as_json()["leader"]
                if number is None:
                    raise RefusedError(f"Cannot {action} the leader: there is none at the moment.")
                name = f"the leader, replica {number}"
            if (child := self._supervisor.children.get(number)) is None:
                raise RefusedError("The playground is ending.")
            if action == "restart" and process_state(child.pid) == DOWN:
                sentence = f"Restarted {name} from its files."
            else:
                sentence = signal_process(action, name, child.pid)
            if action == "restart":
                self._restarting.add(number)
            elif action == "kill":
                self._restarting.discard(number)
            return sentence

    def as_json(self) -> dict[str, Any]:
        """Return the store's state for the page: the replicas, the leader, and under "problem" why
        the store is not healthy ("" if it is)."""
        with self._lock:
            pids = {number: child.pid for number, child in self._supervisor.children.items()}
            states = {number: process_state(pid) for number, pid in pids.items()}
            restarting = set(self._restarting)
        statuses = {
            number: status
            for number, status in self._status.statuses.items()
            if status.pid == pids.get(number) and states[number] == RUNNING
        }
        running = [number for number, state in states.items() if state == RUNNING]
        leader = self._status._replace(statuses=statuses).leader if len(running) >= MAJORITY else 0
        replicas = []
        for number, state in states.items():
            status = statuses.get(number)
            replicas.append({
                "id": number,
                "pid": None if state == DOWN else pids[number],
                "state": "restarting" if number in restarting else state,
                "role": status.role if status else None,
                "term": status.term if status else None,
                "revision": status.commands if status else None,
                "actions": ALLOWED_ACTIONS.get(state, ("restart",)),
            })  # fmt: skip
        return {"replicas": replicas, "leader": leader or None, "problem": _problem(states, leader)}


def _problem(states: dict[int, str], leader: int) -> str:
    away = [f"replica {number} is {state}" for number, state in states.items() if state != RUNNING]
    absent = " and ".join(away).capitalize()
    if len(states) - len(away) < MAJORITY:
        return (
            f"{absent}. Without a majority the store refuses reads and writes, so the check waits "
            f"until {MAJORITY} replicas run again."
        )
    if not leader:
        return "The replicas are electing a leader; writes wait for it."
    return f"{absent}. The other two are a majority, so the store keeps working." if away else ""
