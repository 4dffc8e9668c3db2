"""The cache of validations, compared with the models, and the grouping of operations.

`tests/verify/test_linearizable.py` compares the steps of the models with their `step` methods.
"""

import itertools

import pytest

from engine.kernels import histories
from engine.kernels.histories import TypeCache
from engine.verify.history import Operation
from engine.verify.models import MODELS


@pytest.mark.parametrize("name", MODELS)
def test_validator_agrees_with_the_model(name):
    values = [None, True, 0, -1, 1, "", "ok", "a", 1.5, (), ("a",), (None,), ((),), ("a",) * 9]
    values += [("a", 1), ("a", 0), ("a", -1), (1, "a"), ("a", True), (None, None), ("a", 1, 1)]
    model = MODELS[name]
    validate = model.validator()
    for kind, argument, returned, result in itertools.product(
        [*model.signatures, "other"], values, (None, 1), values
    ):
        operation = Operation(1, kind, "k", argument, 0, returned, result)
        assert validate(operation) == model.problem(operation), operation


def test_valid_types_are_validated_once():
    validated = []
    cache = TypeCache(lambda operation: validated.append(operation.argument) or "")
    for argument in ("a", "b", 1, 2, "c"):
        assert cache.problem(Operation(1, "write", "k", argument, 0)) == ""
    assert validated == ["a", 1]


def test_groups_are_sorted_and_keep_the_order_of_their_operations():
    operations = tuple(Operation(n, "read", "cab"[n % 3], (), n, n + 1) for n in range(90))
    groups = histories.group_by_key(iter(operations))
    assert list(groups.items()) == [(key, operations["cab".index(key) :: 3]) for key in "abc"]
    assert histories.times(groups["c"]) == (list(range(0, 90, 3)), list(range(1, 90, 3)))


@pytest.mark.parametrize("other", [None, "1234567", (1, 2)])
@pytest.mark.parametrize(
    "function", [histories.group_by_key, histories.times, histories.register_steps]
)
def test_other_objects_than_operations_are_refused(function, other):
    with pytest.raises(TypeError, match="seven fields"):
        function((Operation(1, "read", "k", (), 0),) * 20 + (other,) * 20)
