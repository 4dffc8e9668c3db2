"""`engine keys`, run as a user would."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest
from in_process import InProcess


@pytest.fixture
def keys(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "keys")


@pytest.fixture
def home(tmp_path: Path, keys: InProcess) -> Path:
    """Create a key folder of n1, next to the public key file bob.public."""
    assert keys("new", "n1", "--dir", str(tmp_path / "keys")).code == 0
    assert keys("new", "bob", "--dir", str(tmp_path / "bob")).code == 0
    os.rename(tmp_path / "bob" / "bob.public", tmp_path / "bob.public")
    return tmp_path / "keys"


def test_new_secret_key_file_is_private(home: Path, keys: InProcess) -> None:
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in home.iterdir()}
    assert modes["n1.secret"] == modes["allowed"] == 0o600
    assert modes["n1.public"] & 0o022 == 0
    assert stat.S_IMODE(home.stat().st_mode) == 0o700
    secret = (home / "n1.secret").read_text().split()[3]
    made = keys("new", "n2", "--dir", str(home), "--json")
    assert json.loads(made.out)["file"] == str(home / "n2.public")
    for again in ("n1", "n2"):
        ran = keys("new", again, "--dir", str(home))
        assert (ran.code, "never overwritten" in ran.err) == (6, True)
    assert (home / "n1.secret").read_text().split()[3] == secret
    assert secret not in made.out + made.err


def test_allow_revoke_and_list(home: Path, keys: InProcess) -> None:
    bob = str(home.parent / "bob.public")
    with open(home / "allowed", "a") as file:
        file.write("# a remark\n")
    n1 = ("allow", str(home), str(home / "n1.public"), "--role", "replica", "--member", "7",
          "--at", "10.0.0.1", "--at", "n1:70")  # fmt: skip
    assert keys(*n1).code == 0
    assert keys("allow", str(home), bob, "--role", "client").code == 0
    assert keys("allow", str(home), bob, "--role", "admin").code == 0
    text = (home / "allowed").read_text()
    assert "# a remark" in text
    listed = keys("list", str(home)).out.splitlines()
    assert [line.split()[0::2] for line in listed] == [
        ["replica", "n1", "at=10.0.0.1"], ["admin", "bob"],
    ]  # fmt: skip
    rows = json.loads(keys("list", str(home), "--json").out)["allowed"]
    assert [(r["role"], r["name"], r["member"], r["at"]) for r in rows] == [
        ("replica", "n1", 7, ["10.0.0.1", "n1:70"]), ("admin", "bob", 0, []),
    ]  # fmt: skip
    assert keys("revoke", str(home), "bob").code == 0
    assert "revoked" in keys("list", str(home)).out
    again = keys("allow", str(home), bob, "--role", "client")
    assert (again.code, "was revoked: create another one" in again.err) == (6, True)
    twice = keys("revoke", str(home), "bob")
    assert (twice.code, "No allowed key" in twice.err) == (3, True)
    assert keys("revoke", str(home), str(home / "n1.public")).code == 0


def test_key_can_be_given_as_hex_digits(home: Path, keys: InProcess) -> None:
    digits = (home.parent / "bob.public").read_text().split()[3]
    ran = keys("allow", str(home), digits, "--role", "client", "--name", "robert", "--json")
    assert json.loads(ran.out)["name"] == "robert"
    other = (home / "n1.public").read_text().split()[3]
    taken = keys("allow", str(home), other, "--role", "client", "--name", "robert")
    assert (taken.code, "Another key has the name robert" in taken.err) == (6, True)
    assert keys("revoke", str(home), digits).code == 0


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("new", "../x", "--dir", "{home}"), 2, "not a valid name"),
        (("new", "x", "--dir", "{home}/n1.public"), 6, "cannot be created"),
        (("allow", "{home}", "{home}/none", "--role", "client"), 3, "There is no"),
        (("allow", "{home}", "as long as a key/".ljust(64, "x"), "--role", "client"), 3, "There"),
        (("allow", "{home}", "{home}/n1.secret", "--role", "client"), 2, "is not a public key"),
        (("allow", "{home}", "{home}/n1.public", "--role", "king"), 2, "no role 'king'"),
        (("allow", "{home}", "{home}/n1.public", "--role", "client", "--member", "3"), 2, "Only"),
        (("allow", "{home}", "{home}/n1.public", "--role", "replica", "--at", "a b"), 2, "HOST"),
        (("allow", "{home}/none", "{home}/n1.public", "--role", "client"), 3, "no key folder"),
        (("revoke", "{home}", "unknown"), 3, "No allowed key"),
        (("list", "{home}/none"), 3, "no key folder"),
    ],
)
def test_invalid_arguments_are_rejected_with_one_sentence(
    home: Path, keys: InProcess, arguments: tuple[str, ...], code: int, message: str
) -> None:
    ran = keys(*(one.format(home=home) for one in arguments))
    assert (ran.code, message in ran.err) == (code, True)
    assert "Traceback" not in ran.err
    secret = (home / "n1.secret").read_text().split()[3]
    assert secret not in ran.err + ran.out


def test_malformed_allowed_file_is_not_overwritten(home: Path, keys: InProcess) -> None:
    (home / "allowed").write_text("nonsense\n")
    ran = keys("allow", str(home), str(home / "n1.public"), "--role", "client")
    assert (ran.code, "line 1 is not ROLE KEY NAME" in ran.err) == (6, True)
    assert (home / "allowed").read_text() == "nonsense\n"
