"""Breadth-first search over all reachable states of a three-node cluster, running the production
core.

A state consists of three nodes (`engine.testing.model_checker.node_state`), the messages in flight,
the commit history, and the remaining budget of the bounds. From each state the search tries every
possible next event: a message arrives, in any order or not at all; an election timer expires; a
disk completes a group of writes, or loses the pending ones in a power loss; a command is proposed.
After each step these invariants of Raft must hold (Ongaro and Ousterhout 2014, figure 3):

* election safety: at most one node ever leads a term, and at most once;
* log matching: two logs with an entry of the same index and term are equal up to it;
* leader completeness: a leader has every entry that was committed in an earlier term;
* state machine safety: all nodes agree on the committed entries, for ever;
* committed entries are durable on a majority, and stay there;
* a node promises only state that is on its disk, and the core's own checks pass.

The first counterexample found is one with the fewest steps. States that differ only in node names
count as one. A node's behaviour depends on its state alone, so the core runs once for each state
and event, and the search itself handles only the numbers that stand for states and messages.

A message to a full network is lost, as any message may be. With `losses`, the search tries every
loss that keeps the network within its bound. A message that can have no effect any more is removed.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations, permutations
from typing import Any

from engine.raft.messages import AppendReply, Message, VoteReply
from engine.record import Record
from engine.storage.entries import Entry
from engine.testing.model_checker import node_state
from engine.testing.model_checker.node_state import (
    CANDIDATE,
    CRASH,
    DELIVER,
    MEMBERS,
    PROPOSE,
    SEND_HEARTBEAT,
    SYNC,
    TIMER,
    DurableState,
    NodeState,
    StepOptions,
)
from engine.testing.model_checker.symmetry import POSITIONS, CommitHistory, StateTable

_EVENTS: list[tuple[str, Any]] = [
    (TIMER, None),
    (SYNC, None),
    (PROPOSE, 1),
    (PROPOSE, 2),
    *((SEND_HEARTBEAT, name) for name in MEMBERS),
    *((CRASH, groups) for groups in range(16)),
]
"""Events other than the arrival of a message, indexed by event number. Arrivals are numbered from
`FIRST_MESSAGE` on."""
_TIMER, _SYNC, _PROPOSE, _HEARTBEAT, _CRASH = 0, 1, 2, 4, 7
FIRST_MESSAGE = len(_EVENTS)
MESSAGE_LOSS = -1

ELECTION, COMMAND, POWER_LOSS, HEARTBEAT, DUPLICATE = 1, 8, 64, 512, 4096
"""Amount that each limited kind of event subtracts from the search's budget. The budget is one
integer, with an octal digit for the remaining number of each kind."""


class Bounds(Record):
    """Limits on how often each kind of event may happen along one path of the search. Other kinds
    are unlimited."""

    elections: int = 2
    """Maximum number of election timeouts."""
    commands: int = 2
    power_losses: int = 1
    heartbeats: int = 1
    """Maximum number of heartbeats that leaders send."""
    duplicates: int = 0
    """Maximum number of messages that arrive twice."""
    in_flight: int = 6
    """Maximum number of messages that the network holds at a time."""
    losses: bool = False
    """True if any message may be lost at any time. Otherwise a full network loses the last
    message."""
    message_pairs: bool = False
    """True if two messages may also arrive in one loop iteration."""
    disks: tuple[DurableState, ...] = (DurableState(), DurableState(), DurableState())
    """Initial disks of the nodes, from a history without committed entries."""
    options: StepOptions = StepOptions()

    def budget(self) -> int:
        return (
            self.elections * ELECTION
            + self.commands * COMMAND
            + self.power_losses * POWER_LOSS
            + self.heartbeats * HEARTBEAT
            + self.duplicates * DUPLICATE
        )


class SearchResult(Record):
    """Result of a search.

    `problem` is the violated invariant, or "", and `steps` lead to it. `complete` means that all
    states were visited.
    """

    states: int
    depth: int
    """Number of steps within which all states were visited."""
    steps_run: int
    """Number of steps that the core executed."""
    complete: bool
    problem: str
    steps: tuple[str, ...]


class Transition(Record):
    """One step of the search, which leads to `state`.

    `event` happens to the node at `position`. If it is `MESSAGE_LOSS`, the message at `position` is
    lost instead. `renaming` is the index in `RENAMINGS` of the permutation of node names that
    normalised the new state.
    """

    state: bytes
    position: int
    event: int
    renaming: int
    problem: str


class ModelChecker:
    """Model checker. A state is an array of numbers from `StateTable`; results of steps are
    cached."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self.table = StateTable()
        self._step_results: dict[int, tuple[int, tuple[int, ...], bool, str]] = {}
        self._ineffective: dict[int, bool] = {}
        self._checked: dict[tuple[int, ...], tuple[int, str]] = {}
        self.states: list[bytes] = []
        self.parents = array("I")

    # --- search ----------------------------------------------------------------------------------

    def search(self, states: int) -> SearchResult:
        """Visit this many states, or all if there are fewer; stop at the first violated
        invariant."""
        first = self._initial_state()
        self.states, self.parents = [first], array("I", [0])
        visited, depth, end = {first}, 0, 1
        number = 0
        while number < len(self.states):
            if number == end:
                depth, end = depth + 1, len(self.states)
            for step in self._transitions(self.states[number]):
                if step.problem:
                    steps = self._counterexample(number, step)
                    return self._result(depth, False, step.problem, steps)
                if step.state not in visited:
                    visited.add(step.state)
                    self.states.append(step.state)
                    self.parents.append(number)
            number += 1
            if len(self.states) >= states:
                return self._result(depth, False, "", ())
        return self._result(depth, True, "", ())

    def _result(
        self, depth: int, complete: bool, problem: str, description: tuple[str, ...]
    ) -> SearchResult:
        return SearchResult(
            len(self.states), depth, len(self._step_results), complete, problem, description
        )

    def _initial_state(self) -> bytes:
        """Return the state in which all nodes have just started."""
        bounds = self.bounds
        nodes = [
            self.table.node(node_state.started_node(name, disk, bounds.options))
            for name, disk in zip(MEMBERS, bounds.disks, strict=True)
        ]
        led = sorted({entry.term for disk in bounds.disks for entry in disk.entries})
        history = self.table.history(CommitHistory(tuple(led), ()))
        return self.table.state(nodes, history, bounds.budget(), [])[0]

    def _transitions(self, state: bytes) -> Iterator[Transition]:
        """Return all transitions from this state."""
        numbers = array("I", state)
        nodes, (decided, budget), messages = list(numbers[:3]), numbers[3:5], list(numbers[5:])
        if self.bounds.losses:
            for position in range(len(messages)):
                rest = messages[:position] + messages[position + 1 :]
                child, renaming = self.table.state(nodes, decided, budget, rest)
                yield Transition(child, position, MESSAGE_LOSS, renaming, "")
        for node_index, event, budget_left, rest in self._possible_events(nodes, budget, messages):
            number = nodes[node_index]
            key = number << 32 | event
            result = self._step_results.get(key) or self._run_event(key)
            after, sends, changes_history, problem = result
            nodes_after = nodes.copy()
            nodes_after[node_index] = after
            history = decided
            if changes_history and not problem:
                history, problem = self._check_history(decided, number, node_index, nodes_after)
            if problem:
                yield Transition(b"", node_index, event, 0, problem)
                continue
            in_flight = [m for m in (*rest, *sends) if not self._is_ineffective(m, nodes_after)]
            for held in self._fit_network(in_flight):
                child, renaming = self.table.state(nodes_after, history, budget_left, held)
                yield Transition(child, node_index, event, renaming, "")

    def _fit_network(self, messages: list[int]) -> Iterable[Sequence[int]]:
        """Return the alternatives for which of `messages` stay in flight, given that the network
        holds at most `bounds.in_flight`.

        If there are too many, `bounds.losses` allows every selection of that size. Without it, the
        only alternative is to keep the first messages.
        """
        limit = self.bounds.in_flight
        if len(messages) <= limit:
            return (messages,)
        if self.bounds.losses:
            return dict.fromkeys(combinations(messages, limit))
        return (messages[:limit],)

    def _possible_events(
        self, nodes: list[int], budget: int, messages: list[int]
    ) -> Iterator[tuple[int, int, int, list[int]]]:
        """Yield each event that can happen next in a state, as (index of the node, event, new
        budget, messages still in flight). The budget encodes how many more elections, crashes and
        other limited events are allowed."""
        table = self.table.messages
        previous = -1
        for position, message in enumerate(messages):
            if message != previous:
                previous = message
                node_index = table[message][0].to - 1
                rest = messages[:position] + messages[position + 1 :]
                yield node_index, FIRST_MESSAGE + message, budget, rest
                if budget // DUPLICATE % 8:
                    yield node_index, FIRST_MESSAGE + message, budget - DUPLICATE, messages
        if self.bounds.message_pairs:
            yield from self._message_pairs(budget, messages)
        for node_index, number in enumerate(nodes):
            node = self.table.nodes[number]
            if node.pending:
                yield node_index, _SYNC, budget, messages
            if budget // ELECTION % 8 and node_state.can_campaign(node):
                yield node_index, _TIMER, budget - ELECTION, messages
            if budget // POWER_LOSS % 8:
                assert _CRASH + len(node.pending) < FIRST_MESSAGE, node
                for groups in range(len(node.pending) + 1):
                    yield node_index, _CRASH + groups, budget - POWER_LOSS, messages
            if node.led_term():
                if budget // COMMAND % 8:
                    command = self.bounds.commands - budget // COMMAND % 8
                    yield node_index, _PROPOSE + command, budget - COMMAND, messages
                if budget // HEARTBEAT % 8:
                    for other in MEMBERS:
                        if other != node_index + 1:
                            yield node_index, _HEARTBEAT + other - 1, budget - HEARTBEAT, messages

    def _message_pairs(
        self, budget: int, messages: list[int]
    ) -> Iterator[tuple[int, int, int, list[int]]]:
        """Yield the events in which two messages arrive together at one node, in either order. Each
        is (index of the node, event, the unchanged `budget`, messages still in flight)."""
        table = self.table.messages
        for first, second in dict.fromkeys(permutations(messages, 2)):
            node_index = table[first][0].to - 1
            if table[second][0].to - 1 == node_index:
                both = self.table.message((*table[first], *table[second]))
                rest = messages.copy()
                rest.remove(first)
                rest.remove(second)
                yield node_index, FIRST_MESSAGE + both, budget, rest

    def _event_of(self, event: int) -> tuple[str, Any]:
        if event < FIRST_MESSAGE:
            return _EVENTS[event]
        return DELIVER, self.table.messages[event - FIRST_MESSAGE]

    def _run_event(self, key: int) -> tuple[int, tuple[int, ...], bool, str]:
        """Run one event on one node, and cache the result. `key` has the number of the node's state
        in its upper 32 bits, and that of the event in the lower ones.

        Return the number of the new state, the numbers of the sent messages, whether the invariants
        that span all nodes must be checked again, and the violated invariant or "".
        """
        number, event = key >> 32, key & 0xFFFFFFFF
        previous = self.table.nodes[number]
        try:
            after, sends, problem = node_state.run_event(
                previous, *self._event_of(event), self.bounds.options
            )
        except AssertionError as error:
            after, sends, problem = previous, (), f"the core failed a check: {error!r}"
        changes_history = (
            after.led_term() > previous.led_term()
            or after.commit_index > previous.commit_index
            or after.disk.entries != previous.disk.entries
            or after.entries() != previous.entries()
        )
        sent = tuple([self.table.message((message,)) for message in sends])
        result = self._step_results[key] = self.table.node(after), sent, changes_history, problem
        return result

    # --- stale messages --------------------------------------------------------------------------

    def _is_ineffective(self, message: int, nodes: list[int]) -> bool:
        """Return whether a message can be dropped from the state because it will never have an
        effect, even after a power loss.

        That holds for a reply to a request that its receiver has durably abandoned. As a safeguard,
        the core is run to confirm that it ignores the message now.
        """
        request = self.table.messages[message][0]
        number = nodes[request.to - 1]
        key = number << 32 | FIRST_MESSAGE + message
        ineffective = self._ineffective.get(key)
        if ineffective is None:
            ineffective = is_stale(request, self.table.nodes[number])
            if ineffective:
                after, sends, _, problem = self._step_results.get(key) or self._run_event(key)
                ineffective = after == number and not sends and not problem
            self._ineffective[key] = ineffective
        return ineffective

    # --- invariants ------------------------------------------------------------------------------

    def _check_history(
        self, decided: int, previous: int, node_index: int, nodes_after: list[int]
    ) -> tuple[int, str]:
        """Check Raft's safety invariants after a step of the node at `node_index`, and cache the
        result.

        States are passed by their numbers in the `StateTable`. `decided` is the history of leaders
        and commits so far, and `previous` is the node's state before the step. Return the number of
        the new history, and the violated invariant or "".
        """
        key = (decided, previous, node_index, *nodes_after)
        result = self._checked.get(key)
        if result is None:
            nodes = [self.table.nodes[number] for number in nodes_after]
            history, problem = check_history(
                self.table.histories[decided], self.table.nodes[previous], nodes[node_index], nodes
            )
            result = self._checked[key] = self.table.history(history), problem
        return result

    # --- counterexample --------------------------------------------------------------------------

    def _counterexample(self, number: int, last: Transition) -> tuple[str, ...]:
        """Return a description of each step from the initial state to the state with this number,
        and then of the step `last`."""
        path = [number]
        while path[-1]:
            path.append(self.parents[path[-1]])
        path.reverse()
        names = list(range(len(MEMBERS) + 1))
        """Original name of each node."""
        description = []
        for position, state in enumerate(path):
            step = last
            if position + 1 < len(path):
                child = self.states[path[position + 1]]
                step = next(s for s in self._transitions(self.states[state]) if s.state == child)
            description.append(self._format_step(self.states[state], step, names))
            nodes_after = names.copy()
            for node_index, new_index in enumerate(POSITIONS[step.renaming]):
                nodes_after[new_index + 1] = names[node_index + 1]
            names = nodes_after
        return tuple(description)

    def _format_step(self, state: bytes, step: Transition, names: list[int]) -> str:
        if step.event == MESSAGE_LOSS:
            message = self.table.messages[array("I", state)[5 + step.position]][0]
            return f"lost: {node_state.rename_message(message, names)}"
        kind, value = self._event_of(step.event)
        if kind == DELIVER:
            value = ", ".join([str(node_state.rename_message(m, names)) for m in value])
        elif kind == SEND_HEARTBEAT:
            value = names[value]
        previous = array("I", state)[step.position]
        after = self.table.nodes[self._step_results[previous << 32 | step.event][0]]
        description = "" if value is None else f" {value}"
        return (
            f"node {names[step.position + 1]} {kind}{description}\n    "
            f"{node_state.rename_node(after, names)}"
        )


def is_stale(message: Message, receiver: NodeState) -> bool:
    """Return whether a message replies to a request of an earlier term, or to a finished
    election."""
    if not isinstance(message, (VoteReply, AppendReply)):
        return False
    durable = receiver.disk.term
    is_vote = type(message) is VoteReply and not message.pre
    election_ended = is_vote and receiver.role[0] != CANDIDATE
    return message.term < durable or (election_ended and message.term == durable)


def check_history(
    history: CommitHistory, previous: NodeState, after: NodeState, nodes: list[NodeState]
) -> tuple[CommitHistory, str]:
    """Update the commit history after a node has stepped from `previous` to `after`, and check
    Raft's safety invariants. Return the new history, and the violated invariant or ""."""
    led, committed = history
    log = after.entries()
    term = after.led_term()
    if term and term != previous.led_term():
        if term in led:
            return history, f"a second leader of term {term}"
        led = tuple(sorted((*led, term)))
    new = [(entry, term) for entry in log[len(committed) : after.commit_index]]
    if new and not term:
        return history, "an entry counts as committed that no leader has committed"
    expected = [entry for entry, _ in (*committed[: after.commit_index], *new)]
    if list(log[: after.commit_index]) != expected:
        return history, "another entry was committed at that index"
    committed += tuple(new)
    entries = tuple([entry for entry, _ in committed])
    if sum([node.disk.entries[: len(entries)] == entries for node in nodes]) < 2:
        return history, "committed entries are not durable on a majority"
    for node in nodes:
        led_term = node.led_term()
        for index, (entry, committed_in) in enumerate(committed):
            if 0 < committed_in < led_term and node.entries()[index : index + 1] != (entry,):
                return history, f"the leader of term {led_term} lacks committed entry {index + 1}"
        if not logs_match(log, node.entries()):
            return history, "two logs agree on an entry but not on the entries before it"
    return CommitHistory(led, committed), ""


def logs_match(first: tuple[Entry, ...], second: tuple[Entry, ...]) -> bool:
    """Return whether log matching holds (Raft, 5.3): logs are equal up to their last common
    entry."""
    equal = True
    for entry, other in zip(first, second, strict=False):
        if entry.term == other.term and not (equal and entry == other):
            return False
        equal = equal and entry == other
    return True
