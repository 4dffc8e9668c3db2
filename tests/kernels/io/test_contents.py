"""The digest of containers changes exactly if they hold other objects."""

import gc
import sys
from collections import deque

import pytest

from engine.kernels.contents import identity_digest

A, B, C = object(), object(), object()


class Slots:
    __slots__ = ("value",)


CHANGES = [
    (lambda: [A, B], lambda items: items.reverse()),
    (lambda: [A, B], lambda items: items.append(A)),
    (lambda: [A, B], lambda items: items.__setitem__(1, C)),
    (lambda: {A}, lambda items: items.add(B)),
    (lambda: {A}, lambda items: items.clear()),
    (lambda: deque([A, B], 2), lambda items: items.append(C)),
    (lambda: {"a": A}, lambda items: items.update(a=B)),
    (lambda: {"a": A}, lambda items: items.update(b=items.pop("a"))),
    (Slots, lambda item: setattr(item, "value", A)),
]


@pytest.mark.parametrize(("make", "change"), CHANGES)
def test_digest_changes_with_the_contents(make, change):
    containers = [[C], make(), 5, {}]
    before = identity_digest(containers)
    gc.collect()
    assert identity_digest(containers) == before
    change(containers[1])
    assert identity_digest(containers) != before


def test_only_direct_contents_count_and_none_is_kept():
    inner = [A]
    containers = [[inner]]
    before = identity_digest(containers), sys.getrefcount(inner)
    inner.append(B)
    assert (identity_digest(containers), sys.getrefcount(inner)) == before
