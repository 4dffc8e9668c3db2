"""Linearizability search for the history of one key (`ext/checker/linearizability.pyx`).

This is Wing and Gong's depth-first search ("Testing and Verifying Concurrent Objects", 1993) with
Lowe's set of visited configurations ("Testing for linearizability", 2017). The GIL is released,
except for models in Python.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

# --- kinds of steps: (kind, a, b), where states are numbers --------------------------------------

READ: int
"""Legal in state a."""
WRITE: int
"""Always legal; the state becomes b."""
COMPARE_AND_SET: int
"""Legal in state a, which becomes b."""
COMPARE_FAILED: int
"""Legal in every state except a."""
COMPARE_AND_SET_UNKNOWN: int
"""Always legal; state a becomes b, every other state stays."""
APPEND: int
"""Always legal; appends text number a of `texts`, see `PrefixTree.state_after`."""
PUT: int
"""Legal at version a; the state becomes b. For this kind and the next two, a state is
version << 32 | value, and 0 means that there is no key."""
PUT_VERSION_MISMATCH: int
"""Legal if the key exists with another version than a."""
PUT_UNKNOWN: int
"""Always legal; version a becomes state b, every other state stays."""

LINEARIZABLE: str
NOT_LINEARIZABLE: str
UNDECIDED: str
"""Verdicts of the search. It is undecided if it has reached a limit."""

SearchResult = tuple[str, int, int, str, list[list[int]], dict[int, int]]
"""(verdict, steps tried, configurations visited, limit reached, orders, longest).

LINEARIZABLE comes with one order, which explains all results. With `explain`, NOT_LINEARIZABLE
comes with the longest legal orders, each listed once, and `longest` maps each operation to the
index of the longest order that contains it. UNDECIDED comes with no order; the limit that was
reached is "tries", "configurations" or "seconds".
"""

class PrefixTree:
    """Prefix tree of some texts, as states of an append-only text.

    State 0 is the empty text. All texts that are not a prefix of any given text are one state.
    """

    def __init__(self, texts: Iterable[bytes] = ()) -> None: ...
    def add(self, text: bytes) -> int:
        """Add a text and return its state. The states of the texts added before stay the same."""

    def state_after(self, state: int, text: bytes) -> int:
        """Return the state after `text` is appended. ValueError for an unknown state."""

def search(
    called: list[int],
    returned: Sequence[int | None],
    steps: bytes,
    tries: int | None = None,
    configurations: int | None = None,
    seconds: float | None = None,
    explain: bool = False,
    initial: int = 0,
    tree: PrefixTree | None = None,
    texts: list[bytes] | None = None,
) -> SearchResult:
    """Search with a table as the model: operation i does step i.

    `steps` has kind, a and b of each step as unsigned 64-bit numbers in native byte order.

    Operation i was called at `called[i]` and returned at `returned[i]`. None is an unknown outcome:
    the operation took effect at any time after its call, or never. It is in an order only where it
    changes the state. At equal times, calls come before returns.

    `tries`, `configurations` (each takes 24 bytes or more) and `seconds` limit the search.
    ValueError for invalid arguments, MemoryError.
    """

def search_with_callback(
    called: list[int],
    returned: Sequence[int | None],
    step: Callable[[int, Any], tuple[bool, Hashable]],
    initial: Hashable,
    tries: int | None = None,
    configurations: int | None = None,
    seconds: float | None = None,
    explain: bool = False,
) -> SearchResult:
    """Search with a function as the model.

    `step(i, state)` returns whether the result of operation i is legal in this state, and the next
    state. An exception in `step` ends the search and is raised here.
    """
