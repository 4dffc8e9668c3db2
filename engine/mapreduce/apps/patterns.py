"""Checks a user's regular expression, and finds out what it says about groups and case."""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import pairwise

from engine.errors import UsageError

_PARTS = r"\\N\{.*?\}|\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(\?\#.*?\)|\((?:\?P<|\?[a-zA-Z-]*)?|"
"""Matches the parts of a pattern that have several characters: an escape, a set, a comment, and the
start of a group."""
_COUNT = r"\{(?:\d+|\d*,\d*)\}"
_ALPHABETS = "".join(map(chr, range(0x590)))
"""The Latin, Greek, Cyrillic and Armenian letters, among other characters."""


def compile_pattern(pattern: str, name: str) -> re.Pattern[str]:
    """Compile the pattern that the flag or option `name` gives. Raises UsageError if it is invalid,
    or has syntax of another dialect that Python would read as something else."""
    if problem := _foreign_syntax(_parts(pattern)):
        raise UsageError(f"{name} {pattern!r} {problem}.")
    try:
        return re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        problem = f"is not a regular expression of Python ({error}); correct it"
        raise UsageError(f"{name} {pattern!r} {problem}.") from error


def _parts(pattern: str) -> list[str]:
    """Split a pattern into escapes, sets, counts, starts of groups and single characters. Comments
    are left out, and so are the spaces of a verbose pattern."""
    is_verbose = re.match(r"(\(\?[a-z]+\))*\(\?[a-z]*x", pattern)
    comments = r"\#[^\n]*|" if is_verbose else ""
    parts: list[str] = re.findall(f"(?s){_PARTS}{comments}{_COUNT}|.", pattern)
    if is_verbose:
        parts = [part for part in parts if part[0] != "#" and not part.isspace()]
    return [part for part in parts if not part.startswith("(?#")]


def _is_set(part: str) -> bool:
    return part[0] == "[" and len(part) > 1


def _foreign_syntax(parts: list[str]) -> str:
    """Describe the first syntax in a pattern that Python would misread, and what to write instead.
    Return "" if there is none."""
    for at, part in enumerate(parts):
        if part in (r"\<", r"\>"):
            return rf"has {part}; write \b for the edge of a word, or {part[1]} for that character"
        if part != "." and part[0] not in "[\\)" and not part.isalnum():
            continue
        after = "".join(parts[at + 1 : at + 12])
        if re.match(r"\{\d+, +\d*\}", after):
            return "has a space in a count, which Python takes for text; write it as in {1,3}"
        if (_is_set(part) or part in (".", r"\w", r"\)")) and re.match(r"\\\{\d+,?\d*\\\}", after):
            return r"has \{…\}; write {…} for a count, or [{]…[}] for the braces"
        if not _is_set(part):
            continue
        inner = re.sub(r"(?s)\\.", "_", part)[1:]
        if posix := re.search(r"(?:^|(?<=\[)):[a-z]+:\]", inner):
            return rf"has the POSIX class [{posix[0]}; write a set such as [a-z], [^\W\d_] or \d"
        is_nested = inner[0] == "[" or ("[" in inner and after[:1] == "]")
        if is_nested or re.search(r"--|&&|~~|\|\|", inner):
            return (
                "has a set within a set, or an operation on sets, which Python lacks; write one "
                "plain set, with a backslash before each [, -, &, ~ or | that stands for itself"
            )
    return ""


class _Bracket:
    """An open bracket of a pattern. `number` is that of its group, or 0 if it captures nothing."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.has_branches = False
        self.groups: list[int] = []
        """The outermost groups in it."""


def word_group(pattern: re.Pattern[str]) -> int:
    """Return the number of the group of `--word-pattern` whose text is the word, or 0 for the whole
    match. Raises UsageError if the word is unclear.

    A group inside another does not matter. If the others are all repeated or optional, they only
    serve that purpose, and the word is the whole match.
    """
    stack, count, repeated, in_branches = [_Bracket(0)], 0, set[int](), set[int]()
    choices, has_variable_rest = set[int](), False
    for part, following in pairwise(["(?", *_parts(pattern.pattern), ")", ""]):
        if part in ("(", "(?P<"):
            stack.append(_Bracket(count := count + 1))
        elif part[0] == "(":
            stack.append(_Bracket(0))
        elif part == "|":
            stack[-1].has_branches = True
            choices.add(stack[-1].number)
        elif _is_set(part) or re.fullmatch(r"\.|\\[wWdDS]", part):
            has_variable_rest |= not any(bracket.number for bracket in stack)
        elif part == ")" and len(stack) > 1:
            closed = stack.pop()
            stack[-1].groups += (inner := [closed.number] if closed.number else closed.groups)
            if closed.has_branches:
                in_branches.update(closed.groups)
            if re.fullmatch(f"[*+?]|{_COUNT}", following):
                repeated.update(inner)
    groups, name = stack[0].groups, f"--word-pattern {pattern.pattern!r}"
    if repeated.issuperset(groups):
        return 0
    if len(groups) > 1:
        advice = "write the others as (?:…), or put the whole word into one group"
        raise UsageError(
            f"{name} has {len(groups)} groups, but only one can be the word; {advice}."
        )
    is_choice = groups[0] in choices and has_variable_rest  # as in \w+\.(com|org)
    if (is_choice or groups[0] in in_branches) and groups[0] not in pattern.groupindex.values():
        group = "that may only enclose alternatives" if is_choice else "in only one alternative"
        raise UsageError(
            f"{name} has a group {group}; write it as (?:…) to count whole matches, or as "
            "(?P<word>…) to count only its text."
        )
    return groups[0]


def spells_address(pattern: str) -> bool:
    """Return whether a pattern spells out the beginning of a link's address."""
    return bool(re.search(r"http|://|www\.|mailto:|href", pattern.replace("\\", "")))


def selects_capitals(pattern: str) -> bool:
    """Return whether a pattern tells capitals from small letters on purpose: by a set that lists
    only capitals, such as `[A-Z]` or `[^A-Z0-9]`, or by `(?-i:…)`."""
    parts = _parts(pattern)
    listed = map(_listed, filter(_is_set, parts))
    if any(any(map(str.isupper, one)) and not any(map(str.islower, one)) for one in listed):
        return True
    return any(re.fullmatch(r"\(\?\w*-\w*i\w*", part) for part in parts)


def needs_ignore_case(pattern: str, convert: Callable[[str], str]) -> bool:
    """Return whether a pattern names a letter that would not match itself in a text whose case
    `convert` has changed."""
    for part in _parts(pattern):
        if _is_set(part):
            listed = _listed(part)
            if not set(filter(str.isalpha, convert(" ".join(listed)))) <= set(listed):
                return True
        elif re.match(r"\\[xuUN1]", part) or (len(part) == 1 and convert(part) != part):
            return True
    return False


def _listed(part: str) -> list[str]:
    """Return the characters that a set lists, whether it is negated or not, as far as they occur in
    `_ALPHABETS` or in the set itself."""
    members = re.sub(r"^\[\^(\^?)", lambda start: "[\\^" if start[1] else "[", part)
    return re.findall(members, _ALPHABETS + part)
