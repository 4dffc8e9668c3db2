"""Compact encoding of cluster states, in which states that differ only in node names count as one.

Nodes, messages and histories are numbered in the order in which they are found, so a state is a
short array of numbers: three nodes, the commit history, the remaining budget, and the messages in
order. All nodes run the same code, so any behaviour can also happen with their names exchanged: one
of up to six such states represents them all.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import permutations, product

from engine.raft.messages import Message
from engine.record import Record
from engine.storage.entries import Entry
from engine.testing.model_checker.node_state import MEMBERS, NodeState, rename_message, rename_node

RENAMINGS = [(0, *names) for names in permutations(MEMBERS)]
POSITIONS = [tuple([name - 1 for name in names[1:]]) for names in RENAMINGS]
"""For each renaming of the nodes, a tuple whose item i is the new position of the node at position
i."""


def _order_pattern(first: int, second: int, third: int) -> tuple[bool, ...]:
    """Return the results of comparing each pair of three numbers, in both directions."""
    return (
        first < second,
        second < first,
        first < third,
        third < first,
        second < third,
        third < second,
    )


def _sorting_renamings() -> dict[tuple[bool, ...], list[int]]:
    """Return, for each result of `_order_pattern`, the indexes of the renamings that put the three
    nodes into ascending order."""
    by_pattern: dict[tuple[bool, ...], list[int]] = {}
    for numbers in product(range(3), repeat=3):
        order = sorted(numbers)
        sorting = [
            renaming
            for renaming, positions in enumerate(POSITIONS)
            if order == [numbers[positions.index(i)] for i in range(3)]
        ]
        by_pattern[_order_pattern(*numbers)] = sorting
    return by_pattern


SORTING_RENAMINGS = _sorting_renamings()


class CommitHistory(Record):
    """What has happened on the path to a state: which terms have had a leader, and which entries
    were committed."""

    led_terms: tuple[int, ...]
    """Terms that had a leader, in order."""
    committed: tuple[tuple[Entry, int], ...]
    """Committed entries, each with the term of the leader that committed it first."""


def _rename_messages(messages: tuple[Message, ...]) -> list[tuple[Message, ...]]:
    """Return these messages under each of `RENAMINGS`."""
    return [tuple([rename_message(m, names) for m in messages]) for names in RENAMINGS]


class StateTable:
    """Assigns consecutive numbers to node states, messages and commit histories. For example,
    `nodes[n]` is the node state with number n."""

    def __init__(self) -> None:
        self.nodes: list[NodeState] = []
        self.messages: list[tuple[Message, ...]] = []
        self.histories: list[CommitHistory] = []
        self._node_numbers: dict[NodeState, int] = {}
        self._message_numbers: dict[tuple[Message, ...], int] = {}
        self._history_numbers: dict[CommitHistory, int] = {}
        self._node_images: list[tuple[int, ...]] = []
        """Number of each node state under each of `RENAMINGS`."""
        self._message_images: list[tuple[int, ...]] = []
        self._symmetry_class: list[int] = []
        """For each node state, the smallest number among all its renamings. It is equal for states
        that differ only in node names."""

    def node(self, node: NodeState) -> int:
        number = self._node_numbers.get(node)
        if number is None:
            variants = [rename_node(node, names) for names in RENAMINGS]
            for variant in variants:
                if variant not in self._node_numbers:
                    self._node_numbers[variant] = len(self.nodes)
                    self.nodes.append(variant)
            number = self._node_numbers[node]
            for variant in self.nodes[len(self._node_images) :]:
                images = [self._node_numbers[rename_node(variant, names)] for names in RENAMINGS]
                self._node_images.append(tuple(images))
                self._symmetry_class.append(min(images))
        return number

    def message(self, messages: tuple[Message, ...]) -> int:
        """Return the number of a message, or of messages that arrive together."""
        number = self._message_numbers.get(messages)
        if number is None:
            images = _rename_messages(messages)
            for variant in images:
                self._message_numbers[variant] = len(self.messages)
                self.messages.append(variant)
            for variant in images:
                renamed = _rename_messages(variant)
                self._message_images.append(tuple([self._message_numbers[n] for n in renamed]))
            number = self._message_numbers[messages]
        return number

    def history(self, history: CommitHistory) -> int:
        number = self._history_numbers.setdefault(history, len(self.histories))
        if number == len(self.histories):
            self.histories.append(history)
        return number

    def state(
        self, nodes: list[int], history: int, budget: int, messages: Sequence[int]
    ) -> tuple[bytes, int]:
        """Encode a state of the cluster as bytes, after renaming its nodes so that states which
        differ only in node names get the same bytes. Return the bytes, and the index in `RENAMINGS`
        of the renaming that was used."""
        first, second, third = nodes
        classes = self._symmetry_class
        pattern = _order_pattern(classes[first], classes[second], classes[third])
        best, best_renaming = b"", 0
        for renaming in SORTING_RENAMINGS[pattern]:
            positions, names = POSITIONS[renaming], self._message_images
            renamed = [0, 0, 0, history, budget, *sorted([names[m][renaming] for m in messages])]
            renamed[positions[0]] = self._node_images[first][renaming]
            renamed[positions[1]] = self._node_images[second][renaming]
            renamed[positions[2]] = self._node_images[third][renaming]
            state = array("I", renamed).tobytes()
            if not best or state < best:
                best, best_renaming = state, renaming
        return best, best_renaming
