"""Named styles of word processors, which inherit properties from each other."""

from __future__ import annotations

_ANCESTORS_MAX = 100
"""Maximum number of parent styles that are followed. It ends the search if a document's styles
inherit in a cycle."""


class Styles:
    """The named styles of a document. Only the properties that affect the extracted words are kept,
    such as hidden and superscript."""

    def __init__(self) -> None:
        self._own: dict[str, dict[str, bool]] = {}
        self._parents: dict[str, str] = {}
        self._inherited: dict[str, dict[str, bool]] = {}

    def define(self, name: str, parent: str, properties: dict[str, bool]) -> None:
        """Add a style. The caller may fill `properties` until the style is first used."""
        self._own[name], self._parents[name] = properties, parent

    def properties(self, name: str) -> dict[str, bool]:
        """Return the properties that a style sets or inherits; an unknown style has none."""
        if name not in self._inherited:
            found: dict[str, bool] = {}
            ancestor = name
            for _ in range(_ANCESTORS_MAX):
                if ancestor not in self._own:
                    break
                found, ancestor = self._own[ancestor] | found, self._parents[ancestor]
            self._inherited[name] = found
        return self._inherited[name]
