"""Amounts as text for people: bytes, durations, counts and lists."""

from __future__ import annotations


def format_bytes(number: float) -> str:
    """Return an amount of bytes with about three digits and a decimal unit."""
    unit, *larger = ("B", "kB", "MB", "GB", "TB")
    while number >= 1000 and larger:
        number /= 1000
        unit, *larger = larger
    return f"{number:.{0 if unit == 'B' or number >= 100 else 1}f} {unit}"


def format_duration(seconds: float) -> str:
    """Return a duration such as `40 ms`, `2.5 s`, `3 min 20 s` or `1 h 5 min`."""
    if seconds < 0.0995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes >= 60:
        return f"{minutes // 60} h {minutes % 60} min"
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"


def plural(number: int, noun: str) -> str:
    """Return the number with its noun, such as `1 worker` or `1,024 workers`."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def first_names(names: list[str], shown: int = 3) -> str:
    """Return a list for a message, as in "a, b, c and 12 more"."""
    return ", ".join(names[:shown]) + (f" and {len(names) - shown:,} more" if names[shown:] else "")
