"""Checks whether the history of one key is linearizable (`ext/checker/linearizability.pyx`).

This does the work that Porcupine does in the tests of MIT's 6.824 labs. Given the call and return
times of concurrent operations, it searches for a sequential order that respects these times, and
that a model of the service accepts.

The algorithm is Wing and Gong's depth-first search ("Testing and Verifying Concurrent Objects",
1993) with Lowe's set of visited configurations ("Testing for linearizability", 2017). A
*configuration* is a set of operations that are already ordered, together with the model's state
after them.

The model is either a Python function, or a table with one *step* `(kind, a, b)` for each operation,
in which states are numbers. The GIL is released unless the model is in Python.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

# --- kinds of steps: (kind, a, b), where states are numbers --------------------------------------

READ: int
"""Code of a read in the `steps` of `search`, where each operation is (code, a, b). It is legal only
if the model's state is `a`, and leaves the state unchanged."""
WRITE: int
"""Code of a write in the `steps` of `search`, where each operation is (code, a, b). It is always
legal, and sets the model's state to `b`."""
COMPARE_AND_SET: int
"""Code of a successful compare-and-set in the `steps` of `search`, where each operation is (code,
a, b). It is legal only if the model's state is `a`, and sets it to `b`."""
COMPARE_FAILED: int
"""Code of a failed compare-and-set in the `steps` of `search`, where each operation is (code, a,
b). It is legal in every state of the model except `a`, and leaves the state unchanged."""
COMPARE_AND_SET_UNKNOWN: int
"""Code of a compare-and-set with an unknown outcome in the `steps` of `search`, where each
operation is (code, a, b). It is always legal, and sets the model's state to `b` if it is `a`."""
APPEND: int
"""Code of an append in the `steps` of `search`, where each operation is (code, a, b). It is always
legal, and appends `texts[a]` to the string that the model's state stands for. See
`PrefixTree.state_after`."""
PUT: int
"""Code of a successful versioned put in the `steps` of `search`, where each operation is (code, a,
b). It is legal only if the key's version is `a`, and sets the model's state to `b`.

For all `PUT…` codes, a state is `version << 32 | value`, and 0 means that the key does not exist.
"""
PUT_VERSION_MISMATCH: int
"""Code of a put that was rejected for its version, in the `steps` of `search`, where each operation
is (code, a, b). It is legal only if the key exists with a version other than `a`."""
PUT_UNKNOWN: int
"""Code of a versioned put with an unknown outcome in the `steps` of `search`, where each operation
is (code, a, b). It is always legal, and sets the model's state to `b` if the key's version is `a`.
"""

LINEARIZABLE: str
"""Verdict that an order of the operations explains all their results."""
NOT_LINEARIZABLE: str
"""Verdict that no order of the operations explains their results."""
UNDECIDED: str
"""Verdict of a search that has reached one of its limits."""

SearchResult = tuple[str, int, int, str, list[list[int]], dict[int, int]]
"""The result of a search: (verdict, steps tried, configurations visited, limit reached, orders,
longest).

* LINEARIZABLE comes with one order of the operations, which explains all their results.
* NOT_LINEARIZABLE, if the search was called with `explain`, comes with the longest legal partial
  orders, each listed once. `longest` maps each operation to the index of the longest order that
  contains it.
* UNDECIDED comes with no order. The limit reached is "tries", "configurations" or "seconds".
"""

class PrefixTree:
    """Numbers the possible values of a string that clients append to, so that the search can use
    these numbers as states.

    Each prefix of an added string has a state of its own, and state 0 is the empty string. All
    other strings share one state.
    """

    def __init__(self, texts: Iterable[bytes] = ()) -> None: ...
    def add(self, text: bytes) -> int:
        """Add a string and return its state number. The numbers of the strings added before stay
        the same."""

    def state_after(self, state: int, text: bytes) -> int:
        """Return the state that results if `text` is appended to the string that `state` stands
        for. Raises ValueError for an unknown state."""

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
    """Search for a linearization of a history. The model is given as a table, `steps`, which says
    for each operation in which states it is legal, and which state follows.

    `steps` has three unsigned 64-bit numbers in native byte order for each operation: its kind
    (such as `READ`), `a` and `b`.

    Operation i was called at `called[i]`, and returned at `returned[i]`. If that is None, its
    outcome is unknown: it took effect at any time after its call, or never. Such an operation
    appears in an order only where it changes the state. At equal times, calls come before returns.

    `tries`, `configurations` (each takes 24 bytes or more) and `seconds` limit the search. Raises
    ValueError for invalid arguments, and MemoryError.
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
    """Search for a linearization of a history whose model is a Python function, like the `Step` of
    a Porcupine model.

    `step(i, state)` returns whether the result of operation i is legal in this state, and the next
    state. An exception in `step` ends the search and is raised here. The other arguments are those
    of `search`.
    """
