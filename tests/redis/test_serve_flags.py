"""Flags of `engine kv serve` for Redis clients: which addresses require TLS and users."""

from __future__ import annotations

import json
import os
from argparse import Namespace
from pathlib import Path

import pytest
from in_process_gateway import CertificateAuthority, UserFile

from engine.errors import EngineError, NotFoundError, RefusedError, UsageError
from engine.kv.redis_access import RedisAccess, remember_access
from engine_cmd.flags import Parser, connection_flags
from engine_cmd.kv import redis_flags


class ServeFlags:
    """Parses the flags that concern Redis clients; has valid files for them."""

    def __init__(self, folder: Path) -> None:
        self.authority, self.user_file = CertificateAuthority(folder), UserFile(folder / "keys")
        certificate, key = self.authority.paths
        self.tls = ["--redis-tls", certificate, "--redis-tls-key", key]
        self.keys = ["--keys", self.user_file.folder]
        self.token, self.store = str(folder / "token"), str(folder / "store")

    def parse(self, *arguments: str) -> Namespace:
        parser = Parser()
        redis_flags.serve_flags(parser)
        connection_flags(parser, "")
        parser.set_defaults(dir=self.store, parent=0)
        return parser.parse_args(arguments)

    def assert_refused(self, error: type[EngineError], reason: str, *arguments: str) -> None:
        for function in (redis_flags.parse_redis_listener, redis_flags.gateway_factory):
            with pytest.raises(error, match=reason) as found:
                function(self.parse(*arguments))
            assert type(found.value) is error


@pytest.fixture
def flags(tmp_path: Path) -> ServeFlags:
    return ServeFlags(tmp_path)


def test_remote_address_requires_tls_and_users(flags: ServeFlags) -> None:
    for address in ("0.0.0.0:0", "[::]:0", "10.1.2.3:1", "[::ffff:10.0.0.1]:1", "192.168.0.1:6379"):
        for options in ([], flags.tls, flags.keys, ["--token", flags.token]):
            flags.assert_refused(RefusedError, "need TLS and users", "--redis", address, *options)
        found = redis_flags.parse_redis_listener(
            flags.parse("--redis", address, *flags.tls, *flags.keys)
        )
        assert found is not None
        assert found.certificate
        assert found.users
        assert redis_flags.gateway_factory(flags.parse("--redis", address, *flags.tls, *flags.keys))
    flags.user_file.path.unlink()
    arguments = ("--redis", "0.0.0.0:0", *flags.tls, *flags.keys)
    flags.assert_refused(RefusedError, "need TLS and users", *arguments)


def test_local_address_uses_only_the_given_security(flags: ServeFlags) -> None:
    for arguments, tls, users in (
        ([], False, False),
        (["--token", flags.token], False, False),
        (flags.tls, True, False),
        (flags.keys, False, True),
        ([*flags.tls, *flags.keys], True, True),
    ):
        for address in ("0", "127.0.0.1:0", "[::1]:0", "localhost:0", "127.8.8.8:0"):
            found = redis_flags.parse_redis_listener(flags.parse("--redis", address, *arguments))
            assert found is not None
            assert (found.certificate is not None, found.users is not None) == (tls, users)
    flags.user_file.path.unlink()
    found = redis_flags.parse_redis_listener(flags.parse("--redis", "0", *flags.keys))
    assert found is not None
    assert found.users is None
    assert redis_flags.parse_redis_listener(flags.parse(*flags.keys)) is None


def test_flags_replace_only_what_they_name(flags: ServeFlags, tmp_path: Path) -> None:
    def access(*arguments: str) -> RedisAccess:
        found = redis_flags.parse_redis_listener(flags.parse("--redis", "0.0.0.0:0", *arguments))
        assert found is not None
        return found.access

    first = access(*flags.tls, *flags.keys, "--redis-tls-ca", flags.authority.ca_path)
    os.mkdir(flags.store)
    remember_access(flags.store, first)
    (tmp_path / "no users").mkdir(0o700)
    assert access() == access("--keys", str(tmp_path / "no users")) == first
    other = UserFile(tmp_path / "other").folder
    assert access("--keys", other) == first._replace(keys=other)
    certificate, key = flags.authority.issue("new")
    changed = access("--redis-tls", certificate, "--redis-tls-key", key)
    assert changed == first._replace(certificate=certificate, certificate_key=key)


def test_invalid_memory_of_a_store_is_refused(flags: ServeFlags) -> None:
    os.mkdir(flags.store)
    path, valid = Path(flags.store, "redis.json"), {"version": 1, **RedisAccess()._asdict()}
    for content in ([], 1, {"version": 1}, valid | {"version": 2}, valid | {"keys": None}):
        path.write_text(json.dumps(content))
        path.chmod(0o600)
        flags.assert_refused(RefusedError, "is damaged", "--redis", "0", *flags.keys)
    path.write_text(json.dumps(valid))
    path.chmod(0o666)
    flags.assert_refused(RefusedError, "is open to other users", "--redis", "0")
    path.unlink()
    path.symlink_to("missing")
    flags.assert_refused(RefusedError, "redis.json", "--redis", "0")


def test_groups_of_a_sharded_store_have_ports_of_their_own(flags: ServeFlags) -> None:
    port, host = 7000, "127.0.0.1"
    found = flags.parse("--redis", str(port), "--redis-cluster", *flags.keys)
    shared = ["--keys", os.path.abspath(flags.user_file.folder), "--redis-cluster"]
    assert redis_flags.flags_of_group(found, 1) == ["--redis", f"{host}:{port}", *shared]
    assert redis_flags.flags_of_group(found, 3) == [
        *("--redis", f"{host}:{port + 200}", *shared, "--redis-await-shards")
    ]
    any_port = flags.parse("--redis", "0")
    assert redis_flags.flags_of_group(any_port, 2)[:2] == ["--redis", f"{host}:0"]
    assert redis_flags.flags_of_group(flags.parse(), 2) == []
    with pytest.raises(UsageError, match="no port 65600 for group 2"):
        redis_flags.flags_of_group(flags.parse("--redis", "65500"), 2)


def test_announced_address_is_a_name_or_an_address_with_an_optional_port(flags: ServeFlags) -> None:
    remote = ["--redis", "0.0.0.0:0", *flags.tls, *flags.keys, "--redis-cluster"]
    for given, of_second_group in (
        ("db1", "db1"),
        ("db-1.example.org:7000", "db-1.example.org:7100"),
        ("10.0.0.1:10", "10.0.0.1:110"),
        ("[fd00::1]", "[fd00::1]"),
        ("[fd00::1]:7", f"[fd00::1]:{7 + redis_flags.GROUP_PORTS}"),
    ):
        found = redis_flags.flags_of_group(flags.parse(*remote, "--redis-announce", given), 2)
        assert found[2:4] == ["--redis-announce", of_second_group]
    for given in (
        "",
        "db1:",
        "db1:0",
        "db1:65536",
        ":1",
        "a b",
        "db1\n",
        "fd00::1",
        "rediss://db1",
    ):
        flags.assert_refused(UsageError, "is neither HOST", *remote, "--redis-announce", given)
    for given in ("0.0.0.0", "[::]:1", "6379", "10.0.0.256", "[1:2]"):
        flags.assert_refused(UsageError, "cannot connect to", *remote, "--redis-announce", given)
    flags.assert_refused(UsageError, "only valid with --redis", "--redis-announce", "db1")
    with pytest.raises(UsageError, match="no port 65600 for group 2"):
        redis_flags.flags_of_group(flags.parse(*remote, "--redis-announce", "db1:65500"), 2)


def test_invalid_flags_and_files_are_refused(flags: ServeFlags) -> None:
    certificate, key = flags.authority.paths
    both = ["--redis", "0", *flags.tls]
    for error, reason, options in (
        (UsageError, "must be given together", ["--redis", "0", "--redis-tls", certificate]),
        (UsageError, "must be given together", ["--redis", "0", "--redis-tls-key", key]),
        (UsageError, "must be given together", ["--redis", "0", "--redis-tls-ca", certificate]),
        (UsageError, "is only valid with --redis", flags.tls),
        (UsageError, "is only valid with --redis", ["--redis-tls-ca", certificate]),
        (NotFoundError, "no certificate or key", [*both, "--redis-tls", f"{certificate}x"]),
        (NotFoundError, "no certificate or key", [*both, "--redis-tls-ca", f"{certificate}x"]),
        (RefusedError, "certificate and its key", [*both, "--redis-tls", flags.authority.ca_path]),
        (UsageError, "is only valid with --redis", ["--redis-cluster"]),
        (
            UsageError,
            "with an address of this machine",
            ["--redis", "0.0.0.0:0", *flags.tls, *flags.keys, "--redis-cluster"],
        ),
        (UsageError, "is not an IP address", ["--redis", "example.org:1"]),
        (UsageError, "is neither PORT", ["--redis", "70000"]),
    ):
        flags.assert_refused(error, reason, *options)
    os.chmod(key, 0o644)
    flags.assert_refused(RefusedError, "run `chmod 600", *both)
    users = ["--redis", "0", *flags.keys]
    flags.user_file.write("# nobody\n")
    flags.assert_refused(RefusedError, "has no users", *users)
    flags.user_file.write("nonsense\n")
    flags.assert_refused(RefusedError, "line 1 is not", *users)
    flags.user_file.write()
    os.chmod(flags.user_file.path, 0o644)
    flags.assert_refused(RefusedError, "run `chmod 600", *users)
    os.chmod(flags.user_file.path, 0o600)
    os.chmod(flags.user_file.folder, 0o755)
    flags.assert_refused(RefusedError, "run `chmod 700", *users)
