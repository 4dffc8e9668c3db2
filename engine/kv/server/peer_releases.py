"""Check that no other member of a replica's group runs an unsupported release
(`engine.kv.upgrade_rule`). A replica makes it before it writes to its data directory."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from time import monotonic_ns

from engine.errors import EngineError
from engine.kv.format_level import FIRST_LEVEL
from engine.kv.server.level_negotiation import LevelSupport, ReserveLevel
from engine.kv.upgrade_rule import PREVIOUS_LEVEL, UNANSWERED_PROBES, mixture_error
from engine.raft.messages import AppendEntries, AppendReply
from engine.replica.bootstrap import read_members
from engine.replica.config import ReplicaConfig
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation
from engine.sansio import POLL_BYTES_MAX, POLL_FRAMES_MAX, SECOND, LinkChanged, Received, Send, peer
from engine.storage.member_dir import read_member_file

REPLY_TIMEOUT = SECOND
"""Time after which the members that have not replied count as stopped."""


def check_peer_releases(config: ReplicaConfig) -> None:
    """Raise RefusedError if a running member of the group has an unsupported release. That is
    possible only until the group has reserved the format level of the previous release."""
    try:
        member, level = read_member_file(config.folder)
        if level >= PREVIOUS_LEVEL:
            return
        recorded = read_members(config.folder)
    except EngineError, OSError:
        return  # the replica reports the problem when it opens its data
    if not recorded and member in config.initial_members:
        return  # founders start together, and would all wait for each other
    pairs = [*recorded.items(), *config.initial_members.items()]
    others = {address: other for other, address in pairs if other != member}
    if others and (address := _find_unsupported(member, others, config)):
        raise mixture_error(f"The replica at {address}")


def _find_unsupported(member: int, others: dict[str, int], config: ReplicaConfig) -> str:
    """Probe the `others`, which are member IDs by address. Return the address of one that has an
    unsupported release, or ""."""

    def probe(address: str) -> None:
        heartbeat = AppendEntries(0, member, others[address], 0, 0, 0, 0, ())
        environment.send(
            [Send(peer(address), one) for one in (ReserveLevel(FIRST_LEVEL), heartbeat)]
        )

    waiting, probes = set(others.values()), Counter[str]()
    environment = SocketEnvironment(
        role="replica", incarnation=new_incarnation(), token=config.token, via=config.via
    )
    with closing(environment):
        for address in others:
            probe(address)  # this only connects
        deadline = monotonic_ns() + REPLY_TIMEOUT
        while waiting and monotonic_ns() < deadline:
            environment.wait(deadline)
            for event in environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX):
                if type(event) is LinkChanged and event.up:
                    probe(event.link.principal)
                elif type(event) is Received:
                    address, reply = event.link.principal, event.message
                    if type(reply) is LevelSupport and reply.sender in waiting:
                        if reply.supported < PREVIOUS_LEVEL:
                            return address
                        waiting.remove(reply.sender)
                    elif type(reply) is AppendReply and reply.sender in waiting:
                        probes[address] += 1
                        if probes[address] == UNANSWERED_PROBES:
                            return address
                        probe(address)
                        deadline = monotonic_ns() + REPLY_TIMEOUT
    return ""
