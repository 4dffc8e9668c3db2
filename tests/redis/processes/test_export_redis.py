"""`engine kv import` from a real Redis, and the export of commands that goes back."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from time import time

import pytest
from in_process import InProcess
from in_process_gateway import CertificateAuthority
from kv.running_cluster import cluster
from raw_redis_client import gateway_addresses, redis_server, require_program
from service_manager import free_ports
from shards.running_store import sharded_store
from support import WATCHDOG, import_or_skip

from engine.kv.client import Store, key_records, members
from engine.redis.databases import key_prefix
from engine.redis.transfer import command_export, redis_import, source, source_rows
from engine.redis.transfer.connection import RedisConnection

redis = import_or_skip("redis", "test")
pytestmark = pytest.mark.processes
AT = int(time() * 1000) + 86_400_000
HOUR = 3_600_000
MANY = [f"m{number}" for number in range(300)]
WRITES = f"""\
set string v
set timed v pxat {AT}
set relative v ex 5000
hset hash f v g w
pexpireat hash {AT}
rpush list b a b
sadd set a b
zadd zset 2 a -inf z 0.1 m 1e300 big inf top
xadd emptied 3-0 f v
xdel emptied 3-0
xgroup create new g $ mkstream
xadd plain 1-1 f v f w
{"".join(f"xadd stream {number}-0 f v{chr(10)}" for number in range(1, 13))}\
xgroup create stream g 0
xgroup create stream idle $
xgroup createconsumer stream g without
xreadgroup group g a count 7 streams stream >
xreadgroup group g b count 3 streams stream >
xack stream g 3-0
xclaim stream g b 0 4-0 idle {5 * HOUR} retrycount 7
xdel stream 5-0
xtrim stream minid 2
pexpireat stream {AT}
xadd trimmed 1-0 f v
xgroup create trimmed g 0
xreadgroup group g a streams trimmed >
xtrim trimmed maxlen 0
hset large:hash {" ".join(MANY * 2)}
hset large:hash long {"x" * 100}
rpush large:list {" ".join(MANY)}
pexpireat large:list {AT}
sadd large:set {" ".join(MANY)}
zadd large:zset {" ".join(f"{number % 7} {name}" for number, name in enumerate(MANY))}
select 15
set string other pxat {AT}
rpush list other
select 0
"""


def connect(url):
    """Return a client with one connection, whose replies are not converted."""
    client = redis.from_url(url, protocol=2, socket_timeout=WATCHDOG).client()
    client.response_callbacks.clear()
    return client


def fill(client):
    for line in WRITES.splitlines():
        client.execute_command(*line.split())
    client.set(b"\xff\r\n\0", b"\0\r\n\xfe")
    client.set("", "")


def fields(words):
    return dict(zip(words[::2], words[1::2], strict=True))


def stream_state(call, key):
    info = fields(call("xinfo", "stream", key))
    state = [{name: info[name] for name in info if not name.startswith(b"radix")}]
    for group in map(fields, call("xinfo", "groups", key)):
        consumers = [one[:4] for one in call("xinfo", "consumers", key, group[b"name"])]
        pending = call("xpending", key, group[b"name"], "-", "+", 1000)
        state += group, consumers, [(*one[:2], one[2] // HOUR, one[3]) for one in pending]
    return state, call("xrange", key, "-", "+")


def contents(client):
    """Return all that clients can read of the keys."""
    call, found = client.execute_command, {}
    readers = {
        b"string": lambda key: call("get", key),
        b"hash": lambda key: fields(call("hgetall", key)),
        b"list": lambda key: call("lrange", key, 0, -1),
        b"set": lambda key: set(call("smembers", key)),
        b"zset": lambda key: call("zrangebyscore", key, "-inf", "inf", "withscores"),
        b"stream": lambda key: stream_state(call, key),
    }
    for database in reversed(range(16)):
        call("select", database)
        for key in call("keys", "*"):
            found[database, key] = readers[call("type", key)](key), call("pexpiretime", key)
    return found


def pipe(file, *address):
    with open(file, "rb") as commands:
        command = [require_program("redis-cli"), *address, "--pipe", "--pipe-timeout", "0"]
        ran = subprocess.run(command, stdin=commands, capture_output=True, timeout=WATCHDOG)
    assert (ran.returncode, ran.stderr) == (0, b""), ran


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("t")
    with (
        cluster(folder, "--replicas", "1", "--redis", "0") as group,
        redis_server(folder, "--databases", "20") as path,
    ):
        yield group.dir, gateway_addresses(group.supervisor.json())[1], path


@pytest.fixture
def url(servers):
    return f"unix://{servers[2]}"


@pytest.fixture
def theirs(url):
    with connect(url) as client:
        client.flushall()
        yield client


@pytest.fixture
def store(servers):
    with Store(servers[0], timeout=WATCHDOG) as made:
        made.delete_all()
        yield made


@pytest.fixture
def kv(servers, store, capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("ENGINE_CLUSTER", servers[0])
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(source, "PAGE_MEMBERS", 8)
    monkeypatch.setattr(source_rows, "PENDING_PAGE", 4)
    monkeypatch.setattr(command_export, "COMMAND_MEMBERS", 2)
    monkeypatch.setattr(key_records, "PART_ROWS", 5)
    return InProcess(capsys, "kv", last=("--timeout", str(WATCHDOG)))


def test_keys_go_from_redis_to_the_store_and_back(kv, store, servers, theirs, url):
    fill(theirs)
    expected, (host, port) = contents(theirs), servers[1]
    assert kv("import", url) == (0, f"imported {len(expected)} keys\n", "")
    with connect(f"redis://{host}:{port}") as ours:
        assert contents(ours) == expected
        assert kv("export", "commands", "--format", "redis").code == 0
        assert kv("export", "lines").code == 0
        store.delete_all()
        assert kv("import", "lines").code == 0
        assert contents(ours) == expected
        assert ours.xreadgroup("g", "b", {"stream": 0}) == theirs.xreadgroup(
            "g", "b", {"stream": 0}
        )
        theirs.flushall()
        store.delete_all()
        for _ in range(2):
            pipe("commands", "-s", servers[2])
            pipe("commands", "-h", host, "-p", str(port))
            assert contents(theirs) == expected
            assert contents(ours) == expected


def test_sharded_store_has_the_same_keys(kv, servers, theirs, url, tmp_path):
    fill(theirs)
    expected = contents(theirs)
    with sharded_store(tmp_path / "s", "--replicas", "1", "--shards", "4") as folder:
        assert kv("import", url, "--cluster", folder).code == 0
        assert kv("export", "commands", "--format", "redis", "--cluster", folder).code == 0
    theirs.flushall()
    pipe("commands", "-s", servers[2])
    assert contents(theirs) == expected


def test_database_of_the_url_is_the_only_one(kv, store, theirs, url):
    fill(theirs)
    assert kv("import", f"{url}?db=15").out == "imported 2 keys\n"
    assert [row.key for row in store.range()] == [key_prefix(15) + k for k in (b"list", b"string")]
    kv.fails(6, "DB index is out of range", "import", f"{url}?db=20")


def test_everything_that_is_left_out_is_named(kv, store, theirs, url, monkeypatch):
    large = "x" * (2 << 20)
    theirs.mset({"good": "v", "value": large, "k" * 5000: "v", key_prefix(1) + b"k": "v"})
    theirs.rpush("member", *MANY, large)
    theirs.execute_command("xadd", "entry", "*", "f", large)
    theirs.execute_command("select", 17)
    theirs.set("k", "v")
    store.put("member", "old")
    ran = kv("import", url)
    assert (ran.code, ran.out) == (6, "")
    for text in (
        "left out 'value' of database 0: the value has 2,097,152 bytes",
        "kkk' of database 0: the key has 5,000 bytes",
        "'member' of database 0: the largest member has 2,097,152 bytes",
        "'entry' of database 0: the largest member",
        "reserves its prefix",
        "left out database 17: the store has only databases 0 to 15 (keys: 1)",
        "The copy is incomplete: imported 1 key,",
    ):
        assert text in ran.err
    assert {row.key: row.value for row in store.range()} == {b"good": b"v", b"member": b"old"}
    monkeypatch.delitem(source._LENGTHS, "list")  # like the type of a module
    ran = kv("import", url, "--json")
    result = json.loads(ran.out)
    assert (ran.code, result["exit_code"], result["keys"], len(result["left_out"])) == (6, 6, 1, 6)
    omission = {"database": 0, "key": "member", "reason": "the store has no type list"}
    assert omission in result["left_out"]


def after_each(monkeypatch, name, action):
    """Run an action after each pipeline of an import that has a command."""
    pipeline = RedisConnection.pipeline

    def interfering(self, commands):
        replies = pipeline(self, commands)
        if any(command[0] == name for command in commands):
            action()
        return replies

    monkeypatch.setattr(RedisConnection, "pipeline", interfering)


def test_busy_list_is_copied_as_it_was_at_one_moment(kv, store, theirs, url, monkeypatch):
    theirs.rpush("queue", *MANY)
    after_each(monkeypatch, b"LRANGE", lambda: theirs.lmove("queue", "queue", "left", "right"))
    ran = kv("import", url)
    assert (ran.code, "the copy may lack the latest changes" in ran.err) == (0, True)
    theirs.lmove("queue", "queue", "right", "left")
    assert store.members("queue") == theirs.lrange("queue", 0, -1)
    monkeypatch.setattr(redis_import, "AT_ONCE_PAGES_MAX", 1)
    assert "'queue' of database 0: it changes faster" in kv("import", url).err
    assert store.count() == 1


@pytest.mark.parametrize("moment", [b"TYPE", b"MEMORY", b"XRANGE"])
def test_key_that_changes_its_type_is_read_again(kv, store, theirs, url, monkeypatch, moment):
    for _ in range(20):
        theirs.xadd("large", {"f": "v"})
    theirs.sadd("small", "a")
    theirs.sadd("gone", "a")
    after_each(monkeypatch, moment, lambda: theirs.mset({"large": "v", "small": "v"}))
    after_each(monkeypatch, b"TYPE", lambda: theirs.delete("gone"))
    assert kv("import", url).out == "imported 2 keys\n"
    assert store.get("large").value == b"v"


def test_busy_group_skips_no_entry(kv, servers, theirs, url, monkeypatch):
    def work():
        theirs.xadd("jobs", {"f": "v"})
        theirs.xreadgroup("g", "a", {"jobs": ">"}, count=3)

    for _ in range(30):
        theirs.xadd("jobs", {"f": "v"})
    expected = {name for name, _ in theirs.xrange("jobs")}
    theirs.xgroup_create("jobs", "g", 0)
    after_each(monkeypatch, b"MULTI", work)
    assert kv("import", url).code == 0
    with connect("redis://{}:{}".format(*servers[1])) as ours:
        ours.xreadgroup("g", "a", {"jobs": ">"})
        assert {one[0] for one in ours.xpending_range("jobs", "g", "-", "+", 99)} == expected


def test_export_of_a_busy_stream_can_be_imported(kv, servers, monkeypatch):
    def page_after_work(key, first, *_, **options):
        ours.xadd("jobs", {"f": "v"})
        ours.xreadgroup("g", "a", {"jobs": ">"})
        return page_of(key, first, 8, **options)

    page_of = members.page_of
    with connect("redis://{}:{}".format(*servers[1])) as ours:
        ours.xgroup_create("jobs", "g", 0, mkstream=True)
        for _ in range(10):
            ours.xadd("jobs", {"f": "v"})
        monkeypatch.setattr(members, "page_of", page_after_work)
        assert kv("export", "lines")[::2] == (0, "")
        assert kv("import", "lines") == (0, "imported 1 key\n", "")
        assert (ours.xpending("jobs", "g")[0], ours.xlen("jobs")) == (0, 10), "as it began"


def test_redis_without_pexpiretime_keeps_the_expiry(kv, tmp_path):
    with (
        redis_server(tmp_path, "--rename-command", "pexpiretime", "") as path,
        connect(f"unix://{path}") as old,
    ):
        old.set("a", "v", pxat=AT)
        old.set("b", "v")
        old.rpush("c", *MANY)
        old.pexpireat("c", AT)
        assert kv("import", f"unix://{path}").code == 0
    times = [json.loads(line).get("expires_at_ms") for line in kv("export").out.splitlines()]
    near = pytest.approx(AT, abs=HOUR)
    assert times[:3] == [near, None, near]


def test_login_with_tls_shows_no_secret(kv, store, tmp_path, monkeypatch):
    certificates, port = CertificateAuthority(tmp_path), free_ports()
    chain, key = certificates.issue()
    options = f"--bind 127.0.0.1 --tls-port {port} --tls-cert-file {chain} --tls-key-file {key}"
    options += " --tls-auth-clients no --requirepass secret1"
    with (
        redis_server(tmp_path, *options.split()) as path,
        connect(f"unix://:secret1@{path}") as admin,
    ):
        admin.mset({"open": "v", "closed": "v"})
        rights = "~open +@read +@transaction +info +select +time"
        admin.execute_command("acl", "setuser", "secret2", "on", ">secret/3", *rights.split())
        place = f"127.0.0.1:{port}/0?ssl_ca_certs={certificates.ca_path}"
        for login in "", ":secret0@", "secret2:secret0@":
            kv.fails(4, "has refused the login", "import", f"rediss://{login}{place}")
        kv.fails(4, "certificate verify", "import", f"rediss://:secret1@127.0.0.1:{port}")
        for url in (
            f"rediss://secret2:secret/3@{place}",
            f"valkey://:secret1@{place}",
            f"rediss://:secret1@127.0.0.1:{port}/secret",
            f"rediss://:secret1@{place}&secret=1",
        ):
            for verb in "import", "export":
                ran = kv(verb, url)
                assert (ran.code, "secret" in ran.err) == (2, False)
        assert kv("import", f"rediss://secret1@{place}").out == "imported 2 keys\n"
        store.delete_all()
        monkeypatch.setenv("REDISCLI_AUTH", "secret/3")
        ran = kv("import", f"rediss://secret2@{place}")
        assert (ran.code, "left out 'closed'" in ran.err, store.count()) == (6, True, 1)
        assert "secret" not in ran.err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--cluster-enabled yes --cluster-port {free}", "is a node of a Redis Cluster"),
        ("{config} --sentinel", "is a Sentinel"),
        ("--replicaof 127.0.0.1 {silent}", "is a replica without a link"),
    ],
)
def test_server_with_only_some_keys_is_refused(kv, tmp_path, options, message):
    (config := tmp_path / "sentinel.conf").touch()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        words = options.format(free=free_ports(), config=config, silent=silent.getsockname()[1])
        with redis_server(tmp_path, *words.split(), "--bind", "127.0.0.1") as path:
            kv.fails(6, message, "import", f"unix://{path}")


def test_lost_connection_is_no_success(kv, theirs, url, monkeypatch):
    fill(theirs)
    after_each(monkeypatch, b"SCAN", lambda: theirs.client_kill_filter(_type="normal", skipme=True))
    kv.fails(4, "The import is incomplete, and can be repeated", "import", url)


def test_missing_package_is_named(kv, url, monkeypatch):
    monkeypatch.setitem(sys.modules, "redis", None)
    kv.fails(2, "install 'redis>=5'", "import", url)
