"""The references have what the manual uses, and what those of the previous release show is kept."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib import import_module
from runpy import run_path

import pytest
from code_rules import ROOT
from documented_examples import documented_flags
from releases.builds import previous_text

NAMES = run_path(str(ROOT / ".ci/source_names.py"))
SOURCE = NAMES["Source"](ROOT)
PAGE = (ROOT / "docs/api.md").read_text()
REMOVED = {("Job", "partition_columns")}
"""Members of the previous release that are gone, each with a step in the changelog."""


def entries(page: str) -> Iterator[tuple[str, str, str, str]]:
    """Yield the module, name, member and signature of each entry; the last two may be ""."""
    for level, heading, text in re.findall(r"(?ms)^(###+) (.*?)\n(.*?)(?=^##|\Z)", page):
        signature = re.match(r"(?s)\n```\n(?:async )?(\w+\(.*?)\n```", text)
        shown = signature[1] if signature else ""
        listed = text if heading.startswith("Constants") else text.partition("\nAttributes:\n")[2]
        items = " ".join(re.findall(r"(?m)^\* (`.*?`)(?:: |$)", listed))
        variables = [re.match(r"\w+", item)[0] for item in re.findall(r"`(.*?)`", items)]
        if heading.startswith("Constants"):
            yield from ((heading.split()[-1], name, "", "") for name in variables)
        elif level == "###":
            module, _, name = heading.split()[-1].rpartition(".")
            yield module, name, "", shown
            yield from ((module, name, member, "") for member in variables)
        else:
            yield module, name, heading.partition(".")[2], shown


def parameters(node: ast.AST) -> tuple[list[str], set[str], set[str]]:
    """Return the positional, all, and the required parameters of a function or a `Record`."""
    if NAMES["is_record"](node):
        fields = [ast.unparse(one) for one in node.body if isinstance(one, ast.AnnAssign)]
        node = ast.parse(f"def f({', '.join(fields)}): ...").body[0]
    args = node.args
    positional = [one.arg for one in args.args if one.arg not in ("self", "cls")]
    keywords = dict(zip([one.arg for one in args.kwonlyargs], args.kw_defaults, strict=True))
    stars = [star for star, one in (("*", args.vararg), ("**", args.kwarg)) if one]
    required = positional[: len(positional) - len(args.defaults)]
    required += [name for name, default in keywords.items() if default is None]
    return positional, {*positional, *keywords, *stars}, set(required)


def accepts(node: ast.AST, signature: str) -> bool:
    """Return whether each call that fits a signature fills the same parameters of a definition."""
    positional, names, required = parameters(ast.parse(f"def {signature}: ...").body[0])
    now = parameters(node)
    return now[0][: len(positional)] == positional and now[1] >= names and now[2] <= required


def broken(page: str) -> Iterator[str]:
    """Yield the entries of an API page that `import *` no longer gives, or whose calls now fail."""
    for module, name, member, shown in entries(page):
        if (name, member) in REMOVED:
            continue
        if name not in import_module(module).__all__ or not hasattr(import_module(module), name):
            yield name
            continue
        home, node = SOURCE.definition(module, name)
        if isinstance(node, ast.ClassDef):
            members = NAMES["members"](SOURCE.lineage(home, node))
            node = members.get(member) if member else members.get("__init__", node)
        if node is None or (shown and not accepts(node, shown)):
            yield f"{name}.{member}".rstrip(".")


@pytest.fixture(scope="module")
def previous_page() -> str:
    return previous_text("docs/api.md")


def test_names_of_the_previous_release_exist_and_accept_their_arguments(previous_page: str) -> None:
    assert len({entry[:2] for entry in entries(previous_page)}) > 100
    assert not [*broken(previous_page)]


@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        ("* `KEEP_LEASE", "* `NO_LEASE", "NO_LEASE"),
        ("* `expires_at`", "* `until`", "Lease.until"),
        ("#### Store.compact", "#### Store.squeeze", "Store.squeeze"),
        ("\nprefix_end(prefix: Text", "\nprefix_end(prefix: Text = b''", "prefix_end"),
        ("\nnext_key(key: Text", "\nnext_key(key: Text, *, step: int = 1", "next_key"),
        ("\nTxn(revision: int, succeeded: bool", "\nTxn(succeeded: bool, revision: int", "Txn"),
    ],
)
def test_planted_break_is_found(previous_page: str, old: str, new: str, lost: str) -> None:
    assert [*broken(previous_page.replace(old, new))] == [lost]


def test_flags_of_the_previous_release_exist() -> None:
    before = documented_flags(previous_text("docs/commands.md"))
    assert ("kv put", "--ttl") in before
    removed = before - documented_flags((ROOT / "docs/commands.md").read_text())
    assert removed == {("kv delete", "--yes")}, "each needs a step in the changelog"


def unlisted(text: str) -> list[str]:
    """Return the names of engine that a text imports or mentions, and that the page lacks."""
    used = re.findall(r"\bengine\.[a-z]+\.[\w.]*\w", text)
    for module, names in re.findall(r"from (engine[\w.]*) import (\([^)]*|\w+(?:, \w+)*)", text):
        used += [f"{module}.{name}" for name in re.findall(r"\w+", names)]
    for module in ("engine.kv.commands", "engine.kv.client.operations", "engine.mapreduce"):
        alias = module.rpartition(".")[2].replace("mapreduce", "mr")
        used += [f"{module}.{name}" for name in re.findall(rf"\b{alias}\.(?!md\b|html)(\w+)", text)]
    public = {one for module, name, *_ in entries(PAGE) for one in (module, f"{module}.{name}")}
    return [name for name in used if name not in public]


def test_manual_uses_only_public_names() -> None:
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    text = "\n".join(page.read_text() for page in pages if page.parent.name != "internals")
    assert not unlisted(text)
    assert unlisted("from engine.kv.client import (\n    Store, core,\n)\ncommands.pack_frame") == [
        "engine.kv.client.core",
        "engine.kv.commands.pack_frame",
    ]
