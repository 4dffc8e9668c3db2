"""Workloads of the kernels that check histories."""

from __future__ import annotations

from functools import cache, partial
from typing import Any

from checker.histories import Shape, jepsen_request, key_value_request, valid_history

from engine.kernels import histories, history_parser, linearizability
from engine.verify.history import Operation, history_lines
from kernels.common import (
    Run,
    repeat,
    workload,
)


@cache
def history(model: str) -> tuple[Operation, ...]:
    request = jepsen_request if model == "register" else key_value_request
    return tuple(valid_history(Shape(model, model, request, 1000, 6, 1)))


@workload("history_parser.parse")
@cache
def parse() -> Run:
    lines = [line.encode() for line in history_lines(history("register") + history("append"))]
    return repeat(2, lambda: [*map(history_parser.LineParser(Operation).parse, lines)])


@workload("histories.steps")
def steps() -> Run:
    def run() -> Any:
        (operations,) = histories.group_by_key(history("register")).values()
        problem = any(map(histories.TypeCache(lambda _: "").problem, operations))
        appends = histories.append_steps(history("append"), linearizability.PrefixTree())
        return problem, appends, histories.times(operations), histories.register_steps(operations)

    return repeat(5, run)


@workload("linearizability.register", "register", 10)
@workload("linearizability.append", "append", 3)
def search(model: str, times: int) -> Run:
    operations, tree, texts = history(model), None, None
    if model == "append":
        table, texts = histories.append_steps(operations, tree := linearizability.PrefixTree())
    else:
        table = histories.register_steps(operations)
    return repeat(
        times,
        partial(linearizability.search, tree=tree, texts=texts),
        *histories.times(operations),
        table,
    )


@workload("linearizability.callback")
def search_with_callback() -> Run:
    times = histories.times(history("register"))
    return repeat(5, linearizability.search_with_callback, *times, lambda i, _: (True, i), 0)
