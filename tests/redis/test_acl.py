"""Authentication and permissions of Redis clients, at a gateway with users."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from in_process_gateway import InProcessGateway, UserFile
from raw_redis_client import RawRedisClient, encode_command
from support import ci_or_full, eventually

from engine.redis import acl
from engine.redis.acl import WRONG_PASSWORD
from engine.redis.commands.command_table import COMMANDS
from engine.redis.commands.scripts import SCRIPTS

NO_AUTH = b"-NOAUTH Authentication required.\r\n"
WRONGPASS = f"-{WRONG_PASSWORD}\r\n".encode()
RELEASE = "c3f8721cbb97f72bc19e972846bd7aaf91901658"


@pytest.fixture
def user_file(tmp_path: Path) -> UserFile:
    return UserFile(tmp_path / "keys")


@pytest.fixture
def server(user_file: UserFile) -> Iterator[InProcessGateway]:
    with InProcessGateway(users=user_file.list()) as made:
        yield made


def connect(server: InProcessGateway, user: str = "") -> RawRedisClient:
    made = RawRedisClient(server.address)
    if user:
        assert made.call("auth", user, f"the-secret-of-{user}") == b"+OK\r\n"
    return made


# --- unauthenticated clients ----------------------------------------------------------------------

REPLIES_OF_REDIS = """
nope a|-ERR unknown command 'nope', with args beginning with: 'a' \r
get|-ERR wrong number of arguments for 'get' command\r
get a|-NOAUTH Authentication required.\r
multi|-NOAUTH Authentication required.\r
exec|-NOAUTH Authentication required.\r
ping|-NOAUTH Authentication required.\r
acl whoami|-NOAUTH Authentication required.\r
client list|-NOAUTH Authentication required.\r
info|-NOAUTH Authentication required.\r
config get *|-NOAUTH Authentication required.\r
command|-NOAUTH Authentication required.\r
keys *|-NOAUTH Authentication required.\r
watch a|-NOAUTH Authentication required.\r
evalsha c3f8721cbb97f72bc19e972846bd7aaf91901658 1 a b|-NOAUTH Authentication required.\r
evalsha aaa 1 a b|-NOAUTH Authentication required.\r
hello 9|-NOPROTO unsupported protocol version\r
hello 3 auth x y|-WRONGPASS invalid username-password pair or user is disabled.\r
hello 3 auth alice|-ERR Syntax error in HELLO option 'auth'\r
hello 3 foo|-ERR Syntax error in HELLO option 'foo'\r
auth|-ERR wrong number of arguments for 'auth' command\r
auth x y z|-ERR syntax error\r
reset|+RESET\r
"""


def test_unauthenticated_replies_match_redis(server: InProcessGateway) -> None:
    """The expected replies were recorded from a redis-server 7.0.15 with a password."""
    for line in REPLIES_OF_REDIS.strip("\n").split("\n"):
        sent, _, expected = line.partition("|")
        with connect(server) as client:
            assert client.call(*sent.split()) == f"{expected}\n".encode(), sent
            client.send(sent.encode() + b"\r\n")  # as an inline command
            assert client.reply() == f"{expected}\n".encode(), sent
    with connect(server) as client:
        for sent in ("hello", "hello 2", "hello 3", "hello 3 setname x"):
            received = client.call(*sent.split())
            assert received.startswith(b"-NOAUTH HELLO must be called with the client already")
        assert client.call("quit") == b"+OK\r\n"
    assert server.machine.revision == 0


@pytest.mark.parametrize("size", [1, 7, 1 << 16])
def test_pipeline_permissions_change_at_each_auth(server: InProcessGateway, size: int) -> None:
    sent = [
        encode_command("set", "a", "guest"),
        b"set a inline\r\n",
        encode_command("multi"),
        encode_command("set", "a", "queued"),
        encode_command("exec"),
        encode_command("get", "a"),
        encode_command("auth", "alice", "nothing"),
        encode_command("set", "a", "wrong"),
        encode_command("auth", "alice", "the-secret-of-alice"),
        encode_command("get", "a"),
        encode_command("set", "a", "1"),
        encode_command("get", "a"),
        encode_command("reset"),
        encode_command("set", "a", "2"),
        encode_command("get", "a"),
        encode_command("hello", "2", "auth", "bob", "the-secret-of-bob"),
        encode_command("set", "a", "3"),
        encode_command("get", "a"),
    ]
    with connect(server) as one:
        data = b"".join(sent)
        for at in range(0, len(data), size):
            one.send(data[at : at + size])
        received = [one.reply() for _ in sent]
    assert received[:6] == [NO_AUTH] * 6
    assert received[6:9] == [WRONGPASS, NO_AUTH, b"+OK\r\n"]
    assert received[9:13] == [b"$-1\r\n", b"+OK\r\n", b"$1\r\n1\r\n", b"+RESET\r\n"]
    assert received[13:15] == [NO_AUTH, NO_AUTH]
    assert received[15].startswith(b"*14\r\n")
    assert received[16].startswith(b"-NOPERM")
    assert received[17] == b"$1\r\n1\r\n"


def test_unauthenticated_request_size_is_limited(server: InProcessGateway) -> None:
    for sent, why in (
        (encode_command("auth", "alice", "x" * 16385), b"unauthenticated bulk length"),
        (b"*3\r\n$4\r\nauth\r\n$5\r\nalice\r\n$16385\r\n", b"unauthenticated bulk length"),
        (encode_command("auth", *["x"] * 10), b"unauthenticated multibulk length"),
        (b"*11\r\n", b"unauthenticated multibulk length"),
    ):
        with connect(server) as client:
            client.send(sent)
            assert client.read_until_closed() == b"-ERR Protocol error: " + why + b"\r\n"
    with connect(server) as client:
        assert client.call("auth", "alice", "x" * 16384) == WRONGPASS
        assert client.call("auth", *["x"] * 9) == b"-ERR syntax error\r\n"
    with connect(server, "alice") as one:
        assert one.call("set", "k", "x" * 100_000) == b"+OK\r\n"
        assert one.call("mset", *["k", "v"] * 50) == b"+OK\r\n"
        one.call("reset")
        one.send(b"*11\r\n")
        assert (
            one.read_until_closed() == b"-ERR Protocol error: unauthenticated multibulk length\r\n"
        )


def test_unauthenticated_client_is_closed_after_timeout(
    server: InProcessGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(server, "alice") as alice:
        monkeypatch.setattr(acl, "AUTH_TIMEOUT", 0.1)
        idle, slow = connect(server), connect(server)
        slow.send(b"*2\r\n$4\r\nauth\r\n$20\r\nthe-")
        assert idle.read_until_closed() == slow.read_until_closed() == b""
        assert alice.call("ping") == b"+PONG\r\n"
        assert alice.call("reset") == b"+RESET\r\n"  # unauthenticated again
        assert alice.read_until_closed() == b""
        for one in (idle, slow):
            one.close()
    assert server.counts()["refused_late"] == 3
    monkeypatch.setattr(acl, "AUTH_TIMEOUT", 0.6)
    with connect(server) as resetting:  # RESET does not extend the deadline
        eventually(lambda: _is_closed(resetting), description="it to be closed")


def _is_closed(resetting: RawRedisClient) -> bool:
    try:
        resetting.send(encode_command("reset"))
        return not resetting.socket.recv(100)
    except ConnectionError:
        return True


def test_excess_unauthenticated_clients_are_closed_oldest_first(
    server: InProcessGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acl, "UNAUTHENTICATED_MAX", 4)
    with connect(server, "alice") as alice:
        clients = [connect(server) for _ in range(6)]
        for client in clients[:2]:
            assert client.read_until_closed() == b""
        for client in clients[2:]:
            assert client.call("ping") == NO_AUTH
        assert alice.call("ping") == b"+PONG\r\n"
        for client in clients:
            client.close()
    assert server.counts()["refused_crowd"] == 2


# --- passwords ------------------------------------------------------------------------------------


def test_third_wrong_password_closes_the_connection(server: InProcessGateway) -> None:
    with connect(server) as client:
        client.send(
            encode_command("auth", "alice", "x") * 4
            + encode_command("auth", "alice", "the-secret-of-alice")
        )
        assert client.read_until_closed() == WRONGPASS * 3
    assert server.counts()["wrong_secrets"] == 3
    assert server.counts()["refused_secret"] == 1
    with connect(server, "bob") as bob:  # failures also count after authentication
        assert bob.call("auth", "alice", "x") == WRONGPASS
        assert bob.call("acl", "whoami") == b"$3\r\nbob\r\n"
        assert bob.call("hello", "3", "auth", "alice", "x") == WRONGPASS
        assert bob.call("get", "a") == b"$-1\r\n"
        bob.send(encode_command("auth", "y"))
        assert bob.read_until_closed() == WRONGPASS


@pytest.mark.parametrize(
    "secret",
    ["", "the", "the-secret-of-alic", "the-secret-of-alice\0", "the-secret-of-alicex",
     "THE-SECRET-OF-ALICE", "the-secret-of-bob", " the-secret-of-alice", "alice"],
)  # fmt: skip
def test_similar_or_stored_secrets_are_rejected(
    server: InProcessGateway, user_file: UserFile, secret: str
) -> None:
    stored = user_file.lines["alice"].rpartition(":")[2]
    with connect(server) as client:
        assert client.call("auth", "alice", secret) == WRONGPASS
        assert client.call("auth", "alice", stored) == WRONGPASS
        assert client.call("get", "a") == NO_AUTH


def test_auth_without_name_uses_the_default_user(
    server: InProcessGateway, user_file: UserFile
) -> None:
    with connect(server) as client:
        assert client.call("auth", user_file.secrets["default"]) == WRONGPASS
        user_file.add("default", "write")
        assert client.call("auth", user_file.secrets["default"]) == b"+OK\r\n"
        assert client.call("acl", "whoami") == b"$7\r\ndefault\r\n"
        assert client.call("auth", "bob", user_file.secrets["bob"]) == b"+OK\r\n"
        assert client.call("acl", "whoami") == b"$3\r\nbob\r\n"
        assert b"user=bob" in client.call("client", "list")
        assert b"user=bob" in client.call("client", "info")
        received = (
            client.call("info") + client.call("client", "list") + client.call("config", "get", "*")
        )
        assert not [one for one in user_file.secrets.values() if one.encode() in received]


# --- permissions ----------------------------------------------------------------------------------


WRITE_COMMANDS = """
    set setnx setex psetex getset getdel getex mset msetnx incr decr incrby decrby incrbyfloat
    append setrange del unlink expire pexpire expireat pexpireat persist rename renamenx copy
    flushall flushdb eval evalsha publish hset hsetnx hmset hdel hincrby hincrbyfloat
    lpush rpush lpushx rpushx lpop rpop lset linsert lrem ltrim lmove rpoplpush lmpop
    blpop brpop blmove brpoplpush blmpop sadd srem spop smove sinterstore sunionstore sdiffstore
    zadd zincrby zrem zremrangebyrank zremrangebyscore zremrangebylex zpopmin zpopmax zmpop
    bzpopmin bzpopmax bzmpop zrangestore zunionstore zinterstore zdiffstore xadd xdel xtrim
    xsetid xgroup xreadgroup xack xclaim xautoclaim"""
READ_COMMANDS = """
    exists touch type ttl pttl expiretime pexpiretime get mget strlen getrange substr hget hmget
    hgetall hkeys hvals hlen hexists hstrlen hrandfield hscan llen lindex lrange lpos smembers
    sismember smismember scard srandmember sscan sinter sunion sdiff sintercard zscore zmscore
    zcard zrank zrevrank zrandmember zscan zrange zrevrange zrangebyscore zrevrangebyscore
    zrangebylex zrevrangebylex zcount zlexcount zunion zinter zdiff zintercard xlen xrange
    xrevrange xread xinfo xpending evalsha_ro eval_ro subscribe psubscribe unsubscribe punsubscribe
    pubsub script scan keys dbsize randomkey multi exec discard watch unwatch ping echo select
    auth hello acl info config command client cluster readonly readwrite asking reset quit time
    role sentinel"""
SUBCOMMANDS = {"xgroup": ["destroy", "x", "x"], "xinfo": ["groups", "x"]}
GUEST_COMMANDS = {"auth", "hello", "reset", "quit"}


@pytest.mark.parametrize("user", ["", "bob", "alice"])
def test_every_command_follows_its_row(server: InProcessGateway, user: str) -> None:
    """The lists are complete, so that a new command needs a decision."""
    writes = set(WRITE_COMMANDS.split())
    assert sorted([*writes, *READ_COMMANDS.split()]) == sorted(COMMANDS)
    refused = set()
    for name, command in COMMANDS.items():
        with connect(server, user) as client:  # no command blocks with these arguments
            arguments = SUBCOMMANDS.get(name) or ["x"] * (abs(command.arity) - 1)
            if client.call(name, *arguments).startswith((b"-NOPERM", NO_AUTH)):
                refused.add(name)
    assert refused == {"": COMMANDS.keys() - GUEST_COMMANDS, "bob": writes, "alice": set()}[user]
    assert (server.machine.revision > 0) == (user == "alice")


def test_read_only_user_cannot_write(server: InProcessGateway) -> None:
    with connect(server, "alice") as alice, connect(server, "bob") as bob:
        alice.call("set", "a", "1")
        revision = server.machine.revision
        for line in (
            "set a 2", "SET a 2", "setnx b 2", "append a 2", "del a", "unlink a", "incr a",
            "mset a 2", "getset a 2", "getdel a", "getex a ex 9", "expire a 1", "persist a",
            f"evalsha {RELEASE} 1 a 1", f"EVALSHA {RELEASE} 1 a 1", "evalsha aaa 1 a 1",
            "eval x 1 a",
        ):  # fmt: skip
            name = line.split()[0].lower()
            refused = f"-NOPERM this user has no permissions to run the '{name}' command\r\n"
            assert bob.call(*line.split()) == refused.encode()
            bob.send(line.encode() + b"\r\n")
            assert bob.reply() == refused.encode()
            assert bob.call("multi") == b"+OK\r\n"
            assert bob.call("get", "a") == b"+QUEUED\r\n"
            assert bob.call(*line.split()) == refused.encode()
            assert bob.call("exec").startswith(b"-EXECABORT")
        for line, received in (
            ("get a", b"$1\r\n1\r\n"), ("exists a", b":1\r\n"), ("strlen a", b":1\r\n"),
            ("mget a b", b"*2\r\n$1\r\n1\r\n$-1\r\n"), ("ttl a", b":-1\r\n"), ("dbsize", b":1\r\n"),
            ("scan 0", b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\na\r\n"), ("watch a", b"+OK\r\n"),
            ("multi", b"+OK\r\n"), ("get a", b"+QUEUED\r\n"), ("exec", b"*1\r\n$1\r\n1\r\n"),
        ):  # fmt: skip
            assert bob.call(*line.split()) == received
        assert server.machine.revision == revision
        assert alice.call("auth", "bob", "the-secret-of-bob") == b"+OK\r\n"  # a lesser role
        assert alice.call("set", "a", "3").startswith(b"-NOPERM")
        assert alice.call("auth", "alice", "the-secret-of-alice") == b"+OK\r\n"
        assert alice.call("evalsha", RELEASE, "1", "a", "1") == b":1\r\n"
    assert RELEASE in SCRIPTS


def random_command(rng: random.Random) -> list[str]:
    user, key = rng.choice(("alice", "bob")), rng.choice("ab")
    return rng.choice(
        [
            ["auth", user, f"the-secret-of-{user}"], ["auth", user, "x"], ["reset"], ["multi"],
            ["exec"], ["discard"], ["set", key, "W"], ["append", key, "W"], ["del", key],
            ["get", key], ["exists", key], ["incr", "n"], ["getex", key, "ex", "99"],
            ["mset", key, "W"], ["evalsha", RELEASE, "1", key, "W"], ["watch", key],
            ["hello", "2", "auth", user, f"the-secret-of-{user}"], ["ping"], ["set", key, "W"],
        ]
    )  # fmt: skip


def user_of_each_command(commands: list[list[str]], received: list[bytes]) -> list[str]:
    """Return the user that each command was sent as, according to the replies to AUTH, HELLO and
    RESET."""
    user, found = "guest", []
    for command, reply in zip(commands, received, strict=False):
        found.append(user)
        sent = [word for word in command if word in ("alice", "bob")]
        if command[0] in ("auth", "hello") and not reply.startswith(b"-"):
            user = sent[0]
        elif command[0] == "reset":
            user = "guest"
    return found


@pytest.mark.parametrize("seed", range(ci_or_full(30, 2000)))
def test_random_pipelines_respect_permissions(server: InProcessGateway, seed: int) -> None:
    rng = random.Random(seed)
    commands = [random_command(rng) for _ in range(60)]
    data = b"".join([encode_command(*words) for words in commands])
    with connect(server) as one:
        for at in range(0, len(data), size := rng.choice((3, 50, 9999))):
            try:
                one.send(data[at : at + size])
            except ConnectionError:
                break
        received: list[bytes] = []
        try:
            while len(received) < len(commands):
                received.append(one.reply())
        except AssertionError:
            pass  # closed after three wrong passwords
    written = False
    for command, reply, user in zip(
        commands, received, user_of_each_command(commands, received), strict=False
    ):
        name = command[0]
        if user == "guest" and name not in ("auth", "hello", "reset"):
            assert reply == NO_AUTH, (command, reply)
        if user == "bob" and COMMANDS[name].first_key and "readonly" not in COMMANDS[name].flags:
            assert name == "watch" or reply.startswith(b"-NOPERM"), (command, reply)
        written = written or (user == "alice" and not reply.startswith(b"-"))
    assert written or server.machine.revision == 0


# --- changes of the users file --------------------------------------------------------------------


def test_removed_users_are_disconnected(server: InProcessGateway, user_file: UserFile) -> None:
    with (
        connect(server, "alice") as alice,
        connect(server, "bob") as bob,
        connect(server) as client,
    ):
        alice.call("multi")
        user_file.remove("alice")
        assert client.call("auth", "alice", user_file.secrets["alice"]) == WRONGPASS  # at once
        assert alice.read_until_closed() == b""
        assert bob.call("ping") == b"+PONG\r\n"
        user_file.write("nonsense\n")
        refused = b"-ERR no user can log in now: the users file cannot be read\r\n"
        assert client.call("auth", "bob", user_file.secrets["bob"]) == refused
        assert bob.call("ping") == b"+PONG\r\n"
        assert "No Redis user can log in any more" in server.gateway.warning
        user_file.add("carol", "read")
        assert client.call("auth", "carol", user_file.secrets["carol"]) == b"+OK\r\n"
        assert server.gateway.warning == ""
        user_file.add("bob", "read")  # the same secret with a new salt counts as another user
        assert bob.read_until_closed() == b""
        user_file.write("")
        assert client.read_until_closed() == b""
    assert server.counts()["dismissed"] == 3


def test_gateway_without_users_needs_no_password() -> None:
    with InProcessGateway() as server, RawRedisClient(server.address) as one:
        assert one.call("set", "a", "x" * 100_000) == b"+OK\r\n"
        assert one.call("auth", "default", "whatever") == b"+OK\r\n"
        assert one.call("auth", "alice", "x") == WRONGPASS
        assert one.call("auth", "x").startswith(b"-ERR AUTH <password> called without any")
        assert one.call("acl", "whoami") == b"$7\r\ndefault\r\n"
        assert one.call("acl", "list") == b"-ERR unknown subcommand 'list'. Try ACL HELP.\r\n"
        assert b"user=default" in one.call("client", "info")
        assert "wrong_secrets" not in server.counts()
        assert server.gateway._timer_at is None  # no periodic checks


def test_timer_runs_only_while_clients_are_connected(user_file: UserFile) -> None:
    with InProcessGateway(users=user_file.list()) as server:
        assert server.gateway.next_wakeup is None
        with socket.create_connection(server.address):
            eventually(lambda: server.gateway.next_wakeup is not None)
        eventually(lambda: server.gateway.next_wakeup is None)
