"""Performance targets with their measured values, as a Markdown table and as JSON values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple


class Target(NamedTuple):
    """A measured figure with its performance target. `value` is None if it could not be measured,
    and `bound` is None if the figure has no target and is only reported."""

    text: str
    value: float | None
    bound: float | None
    unit: str
    at_least: bool = False
    """True if `bound` is a minimum, and False if it is a maximum."""

    @property
    def met(self) -> bool | None:
        if self.value is None or self.bound is None:
            return None
        return self.value >= self.bound if self.at_least else self.value <= self.bound


def target_lines(goals: Sequence[Target]) -> str:
    marks = {True: "met", False: "**missed**", None: "not measured"}
    lines = ["### Targets", "", "| figure | measured | target | result |", "|---|---|---|---|"]
    for goal in goals:
        value = "-" if goal.value is None else f"{goal.value:.4g} {goal.unit}"
        bound = result = "-"
        if goal.bound is not None:
            bound = f"at {'least' if goal.at_least else 'most'} {goal.bound:g} {goal.unit}"
            result = marks[goal.met]
        text = goal.text.replace("|", "\\|")
        lines.append(f"| {text} | {value} | {bound} | {result} |")
    return "\n".join(lines)


def target_values(goals: Iterable[Target]) -> list[dict[str, Any]]:
    return [{**goal._asdict(), "met": goal.met} for goal in goals]


def read_targets(values: Iterable[Mapping[str, Any]]) -> list[Target]:
    """Rebuild targets from the JSON values that `target_values` returned."""
    return [Target(*(value[name] for name in Target._fields)) for value in values]
