"""Access of a file's group is safe only if no other account is in that group."""

from __future__ import annotations

import grp
import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from engine.errors import RefusedError
from engine.permissions import ACCESS, WRITE, others_may
from engine.wire import keyring
from engine.wire.addresses import check_listen
from engine.wire.token_auth import make_token, read_token

ME, GROUP = 1234, 2345


def account(name: str, uid: int, gid: int) -> pwd.struct_passwd:
    return pwd.struct_passwd((name, "x", uid, gid, "", "/", ""))


def set_members(patch: pytest.MonkeyPatch, *names: str) -> None:
    patch.setattr(grp, "getgrgid", lambda gid: grp.struct_group(("g", "x", gid, list(names))))


OWN = account("me", ME, ME)


@pytest.mark.parametrize(
    ("groups", "own", "accounts", "members", "is_safe"),
    [
        ([GROUP], OWN, [OWN], ["me"], True),
        ([GROUP], None, [account("ann", 1, 1)], [], True),
        ([], OWN, [OWN], [], False),
        ([GROUP], OWN, [OWN], ["me", "ann"], False),
        ([GROUP], OWN, [OWN, account("ann", 1, GROUP)], [], False),
        ([GROUP], None, [account("ann", 1, GROUP)], [], False),
        ([GROUP], OWN, [], [], False),
    ],
)
def test_group_may_have_access_only_if_it_is_private(
    monkeypatch: pytest.MonkeyPatch,
    groups: list[int],
    own: pwd.struct_passwd | None,
    accounts: list[pwd.struct_passwd],
    members: list[str],
    is_safe: bool,
) -> None:
    def status(mode: int) -> os.stat_result:
        return os.stat_result((mode, 0, 0, 1, 0, GROUP, 0, 0, 0, 0))

    with monkeypatch.context() as patch:
        patch.setattr(os, "getgroups", lambda: groups)
        patch.setattr(pwd, "getpwuid", lambda uid: own or {}[uid])
        patch.setattr(pwd, "getpwall", lambda: accounts)
        set_members(patch, *members)
        assert others_may(status(0o440), ACCESS) == others_may(status(0o664), WRITE) != is_safe
        assert others_may(status(0o444), ACCESS)
        assert not others_may(status(0o644), WRITE)


def test_shared_group_is_refused_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_members(monkeypatch, "another account")
    make_token(token := str(tmp_path / "token"))
    os.chmod(token, 0o660)
    tmp_path.chmod(0o750)
    for check in (read_token, keyring.read_private, keyring.read_public):
        with pytest.raises(RefusedError, match="open to other users: run `chmod"):
            check(token)
    with pytest.raises(RefusedError, match="open to other users"):
        keyring.check_key_folder(str(tmp_path))
    with pytest.raises(RefusedError, match="open to other users"):
        check_listen(f"ipc://{tmp_path}/s", None)


def test_read_only_mount_needs_no_chmod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    tmp_path.chmod(0o1777)
    keyring.check_key_folder(str(tmp_path))
    (tmp_path / "key").touch()
    (tmp_path / "key").chmod(0o644)
    with pytest.raises(RefusedError, match=r"mount it with the mode 0440 \(`defaultMode`\)"):
        keyring.read_private(str(tmp_path / "key"))
