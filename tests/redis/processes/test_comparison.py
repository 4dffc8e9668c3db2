"""Replies of plain and sharded stores, compared with those of a real Redis."""

from __future__ import annotations

import pytest
from command_scripts import COMMAND_SCRIPTS
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster
from random_commands import RandomCommands, generated_names
from raw_redis_client import RawRedisClient, gateway_addresses, redis_server
from redis_comparison import Comparison, read_everything
from shards.running_store import sharded_store
from store_checks import statuses_of
from support import ci_or_full

from engine.redis.commands.command_table import COMMANDS
from engine.redis.net.inline_commands import split_args
from engine.shards.deployments.local_store import group_folder

pytestmark = pytest.mark.processes

STEPS = 120
ABOUT_THE_SERVER = {
    "acl",
    "asking",
    "cluster",
    "config",
    "info",
    "readonly",
    "readwrite",
    "role",
    "sentinel",
}
"""Commands whose replies describe the server, and so differ from those of Redis."""
ONLY_IN_FIXED_SCRIPTS = {"auth", "command", "hello", "quit", "reset"}


@pytest.fixture(scope="module")
def redis(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("s")) as path:
        with RawRedisClient(path) as client:
            client.call("CONFIG", "SET", "hz", "500")  # so that short timeouts end in time
            client.call("CONFIG", "SET", "zset-max-listpack-value", "4096")  # the other keeps -0
        yield path


@pytest.fixture(scope="module")
def gateways(tmp_path_factory):
    """The addresses of the leader's gateway and of a follower's."""
    with cluster(tmp_path_factory.mktemp("r"), "--redis", "0", *FIXED_TIMING) as group:
        found = gateway_addresses(group.supervisor.json())
        yield found.pop(group.leader()), found.popitem()[1]


@pytest.fixture(scope="module")
def sharded_gateways(tmp_path_factory):
    """The addresses of two groups, of which one has the shard of the hash tag."""
    options = "--groups", "2", "--replicas", "1", "--shards", "4", "--redis", "0"
    with sharded_store(tmp_path_factory.mktemp("s") / "store", *options) as folder:
        groups = [statuses_of(group_folder(folder, group)) for group in (1, 2)]
        addresses = [status.redis.split(":") for group in groups for status in group.values()]
        yield [(host, int(port)) for host, port in addresses]


def compare_sequence(redis, gateways, seed, **options):
    """The seed also decides on the protocol, the gateway and the length of pipelines."""
    commands = RandomCommands(seed, **options)
    steps = [*[commands.step() for _ in range(STEPS)], read_everything()]
    comparison = Comparison(redis, gateways[seed // 2 % 2], protocol=2 + seed % 2)
    comparison.check(steps, pipeline_max=(1, 8, 100)[seed % 3])


def test_every_command_is_compared():
    scripts = COMMAND_SCRIPTS.values()
    fixed = {line.split()[0] for script in scripts for line in script.strip().splitlines()}
    assert fixed >= ONLY_IN_FIXED_SCRIPTS
    assert generated_names() == COMMANDS.keys() - ABOUT_THE_SERVER - ONLY_IN_FIXED_SCRIPTS


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", COMMAND_SCRIPTS)
def test_fixed_scripts(redis, gateways, name, protocol):
    lines = COMMAND_SCRIPTS[name].strip().splitlines()
    steps = [[split_args(line.encode()) for line in lines]]
    Comparison(redis, gateways[protocol - 2], protocol).check(steps)


@pytest.mark.parametrize("seed", range(ci_or_full(36, 1200)))
def test_random_sequences(redis, gateways, seed):
    compare_sequence(redis, gateways, seed)


@pytest.mark.parametrize("seed", range(20_000, 20_000 + ci_or_full(6, 240)))
def test_random_sequences_of_consumer_groups(redis, gateways, seed):
    compare_sequence(redis, gateways, seed, kinds=("group", "group"))


@pytest.mark.parametrize("seed", range(10_000, 10_000 + ci_or_full(12, 240)))
def test_random_sequences_with_a_hash_tag_on_a_sharded_store(redis, sharded_gateways, seed):
    compare_sequence(redis, sharded_gateways, seed, sharded=True)
