"""The catalogue of texts, read from `datasets/catalogue.toml`.

`datasets/README.md` explains its fields. In an installation the folder is the namespace package
`engine_datasets`, as `cmd/` is `engine_cmd`; in a source tree it is a neighbour of `engine/`.
"""

from __future__ import annotations

import os
from typing import Any, NamedTuple

FILE = "catalogue.toml"


class Digest(NamedTuple):
    """Size and digest of one text in one edition.

    `sha256` is the digest of the installed file, which is UTF-8. If the source publishes another
    `encoding`, `published` is the digest of the original bytes.
    """

    bytes: int
    sha256: str
    encoding: str = "utf-8"
    published: str = ""


class Text(NamedTuple):
    """A book in the catalogue. `opening` has phrases that its first page must contain, and `ebook`
    is its Project Gutenberg number."""

    set: str
    name: str
    title: str
    author: str
    licence: str
    ebook: int
    opening: tuple[str, ...]
    digests: dict[str, Digest]


class Edition(NamedTuple):
    """One published version of a whole set of books, such as Project Gutenberg's or the npm
    package's. `exact` is true if the catalogue has the digest of every text in it."""

    name: str
    set: str
    about: str
    exact: bool
    urls: tuple[str, ...]
    package: str = ""
    package_version: str = ""
    integrity: str = ""
    folder: str = ""
    mirrors: tuple[str, ...] = ()


class Catalogue(NamedTuple):
    texts: tuple[Text, ...]
    editions: dict[str, Edition]

    def of_set(self, name: str) -> dict[str, Text]:
        """Return the texts that belong to the set `name`, keyed by file name."""
        return {text.name: text for text in self.texts if text.set == name}

    def exact_editions(self) -> list[Edition]:
        return [edition for edition in self.editions.values() if edition.exact]


def find_catalogue() -> str:
    """Return the path of the catalogue. Raises FileNotFoundError if the installation lacks it."""
    import importlib.util

    spec = importlib.util.find_spec("engine_datasets")
    folders = list(spec.submodule_search_locations or ()) if spec is not None else []
    here = os.path.dirname(os.path.abspath(__file__))
    folders.append(os.path.join(os.path.dirname(os.path.dirname(here)), "datasets"))
    for folder in folders:
        if os.path.isfile(os.path.join(folder, FILE)):
            return os.path.join(folder, FILE)
    raise FileNotFoundError(f"{FILE} is in none of {', '.join(folders)}: install engine again.")


def load_catalogue() -> Catalogue:
    """Load the installed catalogue."""
    import tomllib

    with open(find_catalogue(), "rb") as file:
        data = tomllib.load(file)
    assert data["version"] == 1, f"catalogue version {data['version']}"
    editions = {name: _edition(name, entry) for name, entry in data["editions"].items()}
    return Catalogue(tuple(_text(entry, editions) for entry in data["texts"]), editions)


def _edition(name: str, entry: dict[str, Any]) -> Edition:
    exact = entry.pop("digests") == "exact"
    urls, mirrors = tuple(entry.pop("urls", ())), tuple(entry.pop("mirrors", ()))
    return Edition(name, exact=exact, urls=urls, mirrors=mirrors, **entry)


def _text(entry: dict[str, Any], editions: dict[str, Edition]) -> Text:
    digests = {name: _digest(**entry.pop(name)) for name in editions if name in entry}
    opening = tuple(entry.pop("opening", ()))
    return Text(ebook=entry.pop("ebook", 0), opening=opening, digests=digests, **entry)


def _digest(published_sha256: str = "", **entry: Any) -> Digest:
    return Digest(published=published_sha256, **entry)
