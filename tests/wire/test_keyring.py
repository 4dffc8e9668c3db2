"""Key files and lists of allowed keys: what is accepted, and what is refused."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from curve_keys import KeyFolders

from engine.errors import NotFoundError, RefusedError, UsageError
from engine.wire import keyring
from engine.wire.keyring import Allowed, AllowList, KeyFileError, Keyring, parse_allowed, parse_key

A, B = "ab" * 32, "cd" * 32


@pytest.fixture
def people(tmp_path: Path) -> KeyFolders:
    found = KeyFolders(tmp_path)
    found.create("n1", "n2")
    found.allow("n1", n1="replica")
    return found


def test_allowed_file_round_trips() -> None:
    text = f"# people\n\nreplica {A} n1 member=7 at=10.0.0.1 at=n1.example:70\nclient {B} bob\n"
    found = parse_allowed(text)
    assert found == {
        A: Allowed("replica", A, "n1", 7, ("10.0.0.1", "n1.example:70")),
        B: Allowed("client", B, "bob"),
    }
    assert parse_allowed("".join(f"{one}\n" for one in found.values())) == found


@pytest.mark.parametrize(
    "line",
    [
        "replica", f"replica {A}", f"king {A} n1", f"replica {A[1:]} n1", f"replica {A.upper()} n1",
        f"replica {A} n/1", f"replica  {A} n1", f" replica {A} n1", f"replica {A} n1 member=x",
        f"replica {A} n1 member={1 << 64}", f"replica {A} n1 at=", f"replica {A} n1 more",
        f"replica {A} n1 ", f"client {B} bob", "\x00", f"replica {A} n1 member=-1",
    ],
)  # fmt: skip
def test_malformed_line_invalidates_allowed_file(line: str) -> None:
    """Half a list would not be what its author meant."""
    with pytest.raises(KeyFileError):
        parse_allowed(f"client {B} bob\n{line}\n")


def test_key_file_round_trips() -> None:
    line = keyring.format_key("public", "n1", A).decode()
    assert parse_key(line, "public") == ("n1", A)
    for wrong in ("", line + line, line[:-2], line.replace("1", "2"), f"engine-public 1 n1 {A}z"):
        with pytest.raises(KeyFileError):
            parse_key(wrong, "public")
    with pytest.raises(KeyFileError):
        parse_key(line, "secret")


def test_invalid_key_name_is_rejected() -> None:
    for name in ("", ".", "..", "../x", "a b", "a" * 65, "ä", "a\n", "/x", ".hidden"):
        with pytest.raises(UsageError, match="not a valid name"):
            keyring.check_name(name)
    assert keyring.check_name("n1.example-2_x") == "n1.example-2_x"


@pytest.mark.parametrize("mode", [0o604, 0o602, 0o601, 0o644])
def test_secret_readable_by_others_is_rejected(people: KeyFolders, mode: int) -> None:
    (people.folder / "n1" / "n1.secret").chmod(mode)
    with pytest.raises(RefusedError, match=r"n1\.secret is open to other users: run `chmod 600"):
        people.ring("n1")


@pytest.mark.parametrize("name", ["n1.public", "allowed"])
def test_file_writable_by_others_is_rejected(people: KeyFolders, name: str) -> None:
    path = people.folder / "n1" / name
    path.chmod(0o644)
    people.ring("n1")
    for mode in (0o666, 0o646):
        path.chmod(mode)
        with pytest.raises(RefusedError, match="open to other users: run `chmod 644"):
            people.ring("n1")


def test_key_folder_open_to_others_is_rejected(people: KeyFolders) -> None:
    (people.folder / "n1").chmod(0o755)
    with pytest.raises(RefusedError, match="open to other users: run `chmod 700"):
        people.ring("n1")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_keys_of_another_user_are_rejected(people: KeyFolders) -> None:
    for path in (people.folder / "n1" / "n1.secret", people.folder / "n1"):
        os.chown(path, 12345, 12345)
        with pytest.raises(RefusedError, match="another user"):
            people.ring("n1")
        os.chown(path, 0, 0)


def test_symlinked_secret_is_rejected(people: KeyFolders) -> None:
    secret = people.folder / "n1" / "n1.secret"
    secret.rename(people.folder / "elsewhere")
    secret.symlink_to(people.folder / "elsewhere")
    with pytest.raises(RefusedError, match="cannot be read"):
        people.ring("n1")


def test_missing_file_is_named_in_error(people: KeyFolders, tmp_path: Path) -> None:
    with pytest.raises(NotFoundError, match="no key folder"):
        Keyring(str(tmp_path / "none" / "x"))
    (people.folder / "n2" / "allowed").unlink()
    with pytest.raises(NotFoundError, match="allowed"):
        people.ring("n2")
    (people.folder / "n2" / "n2.secret").unlink()
    with pytest.raises(NotFoundError, match="no secret key"):
        people.ring("n2")
    for end in ("secret", "public"):
        path = people.folder / "n1" / f"n1.{end}"
        good = path.read_bytes()
        path.write_bytes(b"nonsense\n")
        with pytest.raises(RefusedError, match=f"is not a {end} key"):
            people.ring("n1")
        path.write_bytes(good)


def test_ambiguous_key_folder_requires_name(people: KeyFolders) -> None:
    for end in ("secret", "public"):
        (people.folder / "n2" / f"n2.{end}").rename(people.folder / "n1" / f"n2.{end}")
    with pytest.raises(UsageError, match="choose one"):
        people.ring("n1")
    assert Keyring(people.path("n1") + "/n2").public == people.public["n2"]
    assert Keyring(people.path("n1") + "/n1").public == people.public["n1"]


def test_changed_allowed_file_is_reloaded(people: KeyFolders) -> None:
    known = AllowList(people.path("n1"))
    assert not known.reload_if_changed()
    people.allow("n1", n2="client")
    assert known.reload_if_changed()
    assert known.find(people.public["n2"]) is not None
    people.write("n1", "nonsense\n")
    assert known.reload_if_changed()
    assert "line 1" in known.load_error
    people.allow("n1", n2="revoked")
    assert known.reload_if_changed()
    assert known.load_error == ""
    found = known.find(people.public["n2"])
    assert found is not None
    assert found.role == "revoked"


def test_random_text_is_rejected_or_round_trips() -> None:
    """A valid list with random changes is read as another valid list, or refused."""
    rng = random.Random(7)
    good = f"replica {A} n1 member=7 at=10.0.0.1\nclient {B} bob\n"
    refused = 0
    for _ in range(3000):
        text = list(good)
        for _ in range(rng.randint(1, 4)):
            text[rng.randrange(len(text))] = chr(rng.choice((0, 10, 32, 61, 97, 233, 0x2028)))
        try:
            found = parse_allowed("".join(text))
        except KeyFileError:
            refused += 1
            continue
        assert all(
            one.role in keyring.ROLE_PERMISSIONS and len(one.key) == 64 for one in found.values()
        )
    assert refused > 1000
