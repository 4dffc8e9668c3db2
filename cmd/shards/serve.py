"""The `serve` command in a host's folder of a sharded store. It builds the command line of each
replica on the host, and supervises them."""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from contextlib import ExitStack
from functools import cache, partial

from engine.errors import UsageError
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.keys import host_keys, key_folder
from engine.kv.store_parts import CONTROLLER
from engine.runtime.self_restart import program_of
from engine.runtime.tcp_ports import format_address, parse_address, reserve_port
from engine.shards.deployments.host_supervisor import HostSupervisor
from engine_cmd import health_flags
from engine_cmd.flags import print_json
from engine_cmd.kv import redis_flags
from engine_cmd.kv.hosts import host_json
from engine_cmd.kv.restart import VERB

PORT_FLAGS = {"--redis": "Redis clients", "--health": "probes"}


def supervise(flags: Namespace, argv: list[str], cluster: ClusterFile) -> None:
    """Run all replicas of a host until a signal arrives. Raises EngineError."""
    for name in ("listen", "clients", "admin", "redis_others"):
        if getattr(flags, name):
            raise UsageError(
                f"--{name.replace('_', '-')} is not valid with {flags.dir}, which has several "
                f"replicas: their addresses are in {cluster.path}."
            )
    # The file of Redis users is in the same folder as the keys.
    flags.token = os.path.join(key_folder(cluster), host_keys(cluster.folder)[0])
    redis_flags.parse_redis_listener(flags)
    program = program_of([*VERB, *argv]) or program_of(["shards", "serve", *argv])
    command = [*(program or (sys.executable, "-P", "-m", "engine_cmd.main")), *VERB]
    command += [word for word in argv if word != "--json"]
    with ExitStack() as resources:
        ports_of = cache(partial(_reserve_ports, flags, resources))

        def command_of(replica: HostReplica) -> list[str]:
            # The last value of a repeated flag counts.
            own = ["--replica", str(replica.id), "--parent", str(os.getpid())]
            return [*command, *own, *ports_of(replica.group)]

        def print_started() -> None:
            replicas = []
            for replica in supervisor.replicas.values():
                ports = ports_of(replica.group)
                addresses = {
                    flag[2:]: ports[ports.index(flag) + 1] for flag in PORT_FLAGS if flag in ports
                }
                pid = supervisor.children[replica.id].pid
                replicas.append({**host_json(replica), "pid": pid, **addresses})
            print_json({"pid": os.getpid(), "replicas": replicas})

        supervisor = HostSupervisor(cluster, command_of)
        if not flags.check:
            supervisor.run(print_started if flags.json else lambda: None)


def _reserve_ports(flags: Namespace, resources: ExitStack, part: int) -> list[str]:
    """Reserve the ports for Redis clients and for health probes of a group or the controller, and
    return the `--redis` and `--health` flags with those ports. They stay reserved until `resources`
    is closed. Raises EngineError."""
    words = health_flags.flags_of_group(flags, part or None)
    if part != CONTROLLER:
        words += redis_flags.flags_of_group(flags, part)
    for flag, users in PORT_FLAGS.items():
        if flag in words:
            position = words.index(flag) + 1
            host, port = parse_address(words[position], users)
            reserved = resources.enter_context(reserve_port(host, port, users))
            words[position] = format_address(host, reserved)
    return words
