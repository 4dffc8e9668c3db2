"""Report of a comparison of two servers."""

from __future__ import annotations

from engine.bench.answers import ratio_sentence
from engine.bench.compare import Change, Comparison
from engine.bench.results import Case, Report
from engine.bench.store_lockstep import Lockstep
from engine.mapreduce.units import plural
from engine.web.plots import Plot, Series

LETTERS = "AB"


def comparison_report(blank: Report, rounds: Lockstep, *, interrupted: bool) -> Report:
    """Return `blank`, which has the settings and the machine, with the results added."""
    comparison, count = rounds.comparison(), len(rounds.finished)
    names = [f"{letter} ({side.name})" for letter, side in zip(LETTERS, rounds.sides, strict=True)]
    warnings = [*blank.warnings]
    if interrupted:
        warnings.insert(0, f"Interrupted: the figures are from {plural(count, 'finished round')}.")
    timing = "at once" if rounds.is_at_once else "in turns"
    place = ", on one core" if rounds.is_pinned else ""
    method = (
        f"Method: lockstep, in which A and B get the same batches of requests {timing}{place}. "
        "For rates and latencies, measure each server alone."
    )
    details = {"method": "lockstep", "reason": "", "rounds": count, "against": rounds.sides[0].name}
    return blank._replace(
        title=f"{blank.title}, {plural(count, 'round')}",
        answer=[_answer(comparison, names), comparison.summary()],
        cases=_rows(rounds, comparison),
        findings=[method],
        warnings=warnings,
        plots=[_plot(rounds, names)],
        details={"interrupted": interrupted, "comparison": details | comparison.to_json()},
    )


def _answer(comparison: Comparison, names: list[str]) -> str:
    changes = comparison.only("cpu").changes
    change = max(changes, key=lambda one: one.change or 0.0)
    sentence = ratio_sentence(change, *names)
    return f"Where B does worst, in the row {change.case}: {sentence}" if changes[1:] else sentence


def _rows(rounds: Lockstep, comparison: Comparison) -> list[Case]:
    """Return a row for each case and side. It shows the figures that the verdict is based on, since
    the medians of the two sides could have another ratio."""
    rows, by_case = [], comparison.by_case()
    for case in rounds.cases:
        changes = by_case[case.name].changes
        for side, letter in enumerate(LETTERS):
            metrics = [
                metric._replace(
                    overall=change.after if side else change.before, rounding=change.precision
                )
                for metric, change in zip(rounds.metrics(case, side), changes, strict=True)
            ]
            note = "; ".join(map(_change_text, changes)) if side else ""
            details = {**case._asdict(), "side": letter}
            rows.append(Case(f"{letter}: mix {case.name}", metrics, note, details))
    return rows


def _change_text(change: Change) -> str:
    *_, percent, bounds, remark = change.cells()
    return " ".join(filter(None, (percent, bounds and f"({bounds})", remark)))


def _plot(rounds: Lockstep, names: list[str]) -> Plot:
    series = [
        Series(
            f"{name}, {case.name}" if rounds.cases[1:] else name,
            [*enumerate(rounds.metrics(case, side)[0].samples, 1)],
        )
        for case in rounds.cases
        for side, name in enumerate(names)
    ]
    return Plot("CPU time of the servers in each round", "round", "µs for each operation", series)
