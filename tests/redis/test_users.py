"""The users file: its grammar, and reloading it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from in_process_gateway import UserFile
from support import ci_or_full

from engine.errors import NotFoundError, RefusedError, UsageError
from engine.redis import users
from engine.redis.users import UserList, new_user, parse_users, users_folder, verify_secret
from engine.wire.keyring import KeyFileError

SECRET = b"correct horse battery staple"


def test_docstring_example_is_valid() -> None:
    words = str(users.__doc__).split("\n\n")
    shown = next(part for part in words if "write alice sha256:" in part)
    line = " ".join(shown.split()).replace(": ", ":")
    user = parse_users(line)["alice"]
    assert (user.role, str(user)) == ("write", line)
    assert verify_secret(user, SECRET)
    assert not verify_secret(user, b"incorrect horse battery staple")


@settings(max_examples=ci_or_full(60, 1000))
@given(st.binary(max_size=40), st.binary(max_size=40))
def test_only_the_exact_secret_is_accepted(secret: bytes, other: bytes) -> None:
    user = parse_users(str(new_user("read", "x", secret)))["x"]
    assert verify_secret(user, secret)
    tried = {other, secret + b"\0", secret[:-1], secret[1:], secret.upper(), secret + other, b""}
    for one in tried - {secret}:
        assert not verify_secret(user, one)
    again = new_user("read", "x", secret)
    assert (again.salt, again.digest) != (user.salt, user.digest)


@settings(max_examples=ci_or_full(100, 3000))
@given(st.data())
def test_damaged_user_file_is_rejected_or_unchanged(data: st.DataObject) -> None:
    entry = f"sha256:{'0a' * 16}:{'5e' * 32}"
    text = f"# who\nread reader {entry}\nwrite writer {entry}\n"
    at = data.draw(st.integers(0, len(text) - 1))
    other = data.draw(st.sampled_from(["", "\n", " ", "x", "0", "é", "#", ":"]))
    try:
        found = parse_users(text[:at] + other + text[at + 1 :])
    except KeyFileError:
        return
    assert all(str(user) in text[:at] + other + text[at + 1 :] for user in found.values())


@pytest.mark.parametrize(
    "text",
    ["read a", "read a sha256:00:00", "admin a sha256:{s}", "read .a sha256:{s}",
     "read a md5:{s}", "read a sha256:{s} ", "read a b sha256:{s}", "read  a sha256:{s}",
     "read " + "a" * 65 + " sha256:{s}", "read a sha256:{s}\nwrite a sha256:{s}"],
)  # fmt: skip
def test_malformed_lines_are_rejected(text: str) -> None:
    with pytest.raises(KeyFileError):
        parse_users(text.replace("{s}", f"{'0' * 32}:{'0' * 64}"))


def test_invalid_names_and_roles_are_rejected() -> None:
    for role, name in (("king", "a"), ("read", "a b"), ("read", ""), ("read", ".a"), ("", "a")):
        with pytest.raises(UsageError):
            new_user(role, name, SECRET)


def test_changed_user_file_is_reloaded(tmp_path: Path) -> None:
    given = UserFile(tmp_path / "keys")
    found = given.list()
    version = found.version
    found.reload_if_changed()
    assert found.version == version
    alice = found.find("alice")
    assert alice is not None
    assert found.authenticate("alice", given.secrets["alice"].encode()) == alice
    assert found.authenticate("alice", given.secrets["bob"].encode()) is None
    assert found.authenticate("", b"") is None
    given.remove("alice")
    found.reload_if_changed()
    assert (found.version, found.find("alice")) == (version + 1, None)
    for broken in ("nonsense", "read bob sha256:00"):
        given.write(broken)
        found.reload_if_changed()
        assert "line 1 is not ROLE NAME" in found.load_error
        assert found.find("bob") is not None  # logged-in users stay
    os.unlink(given.path)
    found.reload_if_changed()
    assert "There is no" in found.load_error
    given.write("# nobody\n")
    found.reload_if_changed()
    assert (found.load_error, found.find("bob")) == ("", None)


def test_invalid_user_files_are_refused(tmp_path: Path) -> None:
    given = UserFile(tmp_path / "keys")
    os.chmod(given.path, 0o644)
    with pytest.raises(RefusedError, match="run `chmod 600"):
        given.list()
    for text, why in (("# nobody\n", "has no users"), ("", "has no users"), ("x\n", "line 1")):
        given.write(text)
        with pytest.raises(RefusedError, match=why):
            given.list()
    os.unlink(given.path)
    with pytest.raises(NotFoundError):
        given.list()
    os.chmod(given.folder, 0o755)
    with pytest.raises(RefusedError, match="chmod 700"):
        given.list()
    with pytest.raises(NotFoundError):
        UserList(str(tmp_path / "none"))


def test_users_are_loaded_only_from_a_key_folder(tmp_path: Path) -> None:
    given = UserFile(tmp_path / "keys")
    token = tmp_path / "keys" / "token"
    token.touch(0o600)
    assert users_folder(None) == ""
    assert users_folder(str(token)) == ""
    assert users_folder(given.folder) == given.folder
    (tmp_path / "keys" / "n1.secret").touch(0o600)
    assert users_folder(f"{given.folder}/n1") == given.folder
    os.unlink(given.path)
    assert users_folder(given.folder) == ""
