"""A small Raft over UDP, as a student would write it: both a cluster file and its node.

$RAFT_MISTAKE plants one of `MISTAKES`.
"""

import json
import os
import random
import select
import socket
import sys
import time
import zlib

MISTAKES = {
    "local-read": "the leader answers a get from its own state",
    "early-reply": "the leader acknowledges a put before it is replicated",
    "no-sync": "the log is never synced",
    "any-vote": "a node votes for a candidate whatever its log is",
    "longer-log-vote": "a node compares the lengths of logs, and not their last terms",
    "no-previous-term": "a follower does not compare the term of the previous entry",
    "wrong-waiter": "a client gets the result of another entry at the same index",
    "unsaved-vote": "a vote is forgotten in a restart",
    "old-term-commit": "the leader commits an entry of an earlier term by counting replicas",
    "blind-truncation": "a follower cuts its log for a late message without a conflict",
}
MISTAKE = os.environ.get("RAFT_MISTAKE", "")
HEARTBEAT_SECONDS, ELECTION_SECONDS = 0.05, 0.2
BATCH = 16


def command(node):
    hosts = [one.host for one in node.cluster]
    return [sys.executable, "-IS", __file__, node.dir, node.port, node.host, *hosts]


class Client:
    def __init__(self, node):
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.address = node.host, node.port
        self.socket.settimeout(3)

    def call(self, *operation):
        request = {"type": "request", "operation": operation}
        self.socket.sendto(json.dumps(request).encode(), self.address)
        reply = json.loads(self.socket.recv(1 << 16))
        if "result" not in reply:
            raise ConnectionError("no leader")
        return reply["result"]

    def get(self, key):
        return self.call("get", key)

    def put(self, key, value):
        self.call("put", key, value)

    def cas(self, key, old, new):
        return self.call("cas", key, old, new)

    def close(self):
        self.socket.close()


class Storage:
    """Term, vote and log, as lines with checksums. Entry 0 is a placeholder."""

    def __init__(self, folder):
        self.term, self.vote, self.log = 0, None, [[0, None]]
        self.file, size = open(f"{folder}/log", "a+b", buffering=0), 0
        self.file.seek(0)
        for line in self.file.read().splitlines(keepends=True):
            if line[:8] != b"%08x" % zlib.crc32(line[8:]):
                break
            self.term, self.vote, first, entries = json.loads(line[8:])
            self.log[first:] = entries
            size += len(line)
        self.file.truncate(size)
        self.sync()
        os.fsync(os.open(folder, os.O_RDONLY))

    def save(self, first=None):
        """Save term and vote, and the entries from an index on."""
        first = first or len(self.log)
        vote = None if MISTAKE == "unsaved-vote" else self.vote
        line = json.dumps([self.term, vote, first, self.log[first:]]).encode() + b"\n"
        self.file.write(b"%08x%b" % (zlib.crc32(line), line))
        self.sync()

    def sync(self):
        if MISTAKE != "no-sync":
            os.fsync(self.file)


class Raft(Storage):
    def __init__(self, folder, port, host, *hosts):
        super().__init__(folder)
        self.host, self.port = host, int(port)
        self.peers, self.majority = [one for one in hosts if one != host], len(hosts) // 2 + 1
        self.leader, self.votes, self.next, self.matched = None, set(), {}, {}
        self.committed = self.applied = 0
        self.values, self.waiters = {}, {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((host, self.port))
        self.postpone_election()

    def serve(self):
        while True:
            if select.select([self.socket], [], [], max(0, self.timer - time.monotonic()))[0]:
                packet, sender = self.socket.recvfrom(1 << 16)
                self.receive(json.loads(packet), sender)
            if time.monotonic() >= self.timer:
                self.heartbeat() if self.leader == self.host else self.campaign()
            self.apply()

    def send(self, peer, kind, **fields):
        self.send_to((peer, self.port), type=kind, term=self.term, **fields)

    def send_to(self, address, **message):
        self.socket.sendto(json.dumps(message).encode(), tuple(address))

    def receive(self, message, sender):
        kind, term = message.pop("type"), message.pop("term", None)
        if kind == "request":
            self.on_request(message.pop("client", None), sender, **message)
            return
        if term > self.term:
            if self.leader == self.host:
                self.postpone_election()
            self.term, self.vote, self.leader, self.votes = term, None, None, set()
            self.save()
        if term < self.term:
            self.send(sender[0], "newer_term")
        elif kind != "newer_term":
            getattr(self, f"on_{kind}")(sender[0], **message)

    # --- elections -------------------------------------------------------------------------------

    def postpone_election(self):
        self.timer = time.monotonic() + ELECTION_SECONDS * random.uniform(1, 2)

    def campaign(self):
        self.term, self.vote, self.leader = self.term + 1, self.host, None
        self.save()
        self.postpone_election()
        self.votes = {self.host}
        for peer in self.peers:
            self.send(peer, "campaign", last_term=self.log[-1][0], length=len(self.log))
        self.on_vote(self.host)

    def on_campaign(self, peer, last_term, length):
        is_up_to_date = (last_term, length) >= (self.log[-1][0], len(self.log))
        if MISTAKE in ("any-vote", "longer-log-vote"):
            is_up_to_date = MISTAKE == "any-vote" or length >= len(self.log)
        if is_up_to_date and self.vote in (None, peer):
            self.vote = peer
            self.save()
            self.postpone_election()
            self.send(peer, "vote")

    def on_vote(self, peer):
        if self.votes and not self.leader:
            self.votes.add(peer)
            if len(self.votes) >= self.majority:
                self.leader = self.host
                self.next = dict.fromkeys(self.peers, len(self.log))
                self.matched = dict.fromkeys(self.peers, 0)
                self.heartbeat()

    # --- replication -----------------------------------------------------------------------------

    def heartbeat(self):
        self.timer = time.monotonic() + HEARTBEAT_SECONDS
        for peer in self.peers:
            self.replicate(peer)

    def replicate(self, peer):
        before = self.next[peer] - 1
        entries = self.log[before + 1 : before + 1 + BATCH]
        fields = {"before": before, "before_term": self.log[before][0], "entries": entries}
        self.send(peer, "append", committed=self.committed, **fields)

    def on_append(self, peer, before, before_term, entries, committed):
        self.leader = peer
        self.postpone_election()
        if before >= len(self.log) or (
            self.log[before][0] != before_term and MISTAKE != "no-previous-term"
        ):
            self.send(peer, "refused", first=max(1, min(len(self.log), before + 1 - BATCH)))
            return
        last = before + len(entries)
        end = None if MISTAKE == "blind-truncation" else last + 1
        if self.log[before + 1 : end] != entries:
            self.log[before + 1 :] = entries
            self.save(before + 1)
        self.committed = max(self.committed, min(committed, last))
        self.send(peer, "appended", last=last)

    def on_refused(self, peer, first):
        if self.leader == self.host and first < self.next[peer]:
            self.next[peer] = first
            self.replicate(peer)

    def on_appended(self, peer, last):
        if self.leader == self.host:
            has_advanced = last >= self.next[peer]
            self.matched[peer] = max(self.matched[peer], last)
            self.next[peer] = max(self.next[peer], last + 1)
            self.commit()
            if has_advanced and self.next[peer] + BATCH // 2 < len(self.log):
                self.replicate(peer)

    def commit(self):
        index = sorted([len(self.log) - 1, *self.matched.values()])[-self.majority]
        if self.log[index][0] == self.term or MISTAKE == "old-term-commit":
            self.committed = max(self.committed, index)

    # --- clients ---------------------------------------------------------------------------------

    def on_request(self, client, sender, operation):
        """A follower forwards a request to the leader, who replies to the client."""
        is_forwarded, client = client is not None, client or sender
        if self.leader != self.host:
            if self.leader and not is_forwarded:
                self.send(self.leader, "request", client=client, operation=operation)
            else:
                self.send_to(client)
        elif operation[0] == "get" and MISTAKE == "local-read":
            self.send_to(client, result=self.values.get(operation[1]))
        else:
            if operation[0] == "put" and MISTAKE == "early-reply":
                self.send_to(client, result=True)
            else:
                self.waiters[len(self.log)] = self.term, client, operation[0]
            self.log.append([self.term, operation])
            self.save(len(self.log) - 1)
            self.commit()
            self.heartbeat()

    def apply(self):
        while self.applied < min(self.committed, len(self.log) - 1):
            self.applied += 1
            term, (kind, key, *values) = self.log[self.applied]
            result = self.values.get(key)
            if kind != "get":
                result = kind == "put" or result == values[0]
                if result:
                    self.values[key] = values[-1]
            if waiter := self.waiters.pop(self.applied, None):
                waiter_term, client, waiter_kind = waiter
                if waiter_term == term or (MISTAKE == "wrong-waiter" and waiter_kind == kind):
                    self.send_to(client, result=result)
                else:
                    self.send_to(client)


if __name__ == "__main__":
    Raft(*sys.argv[1:]).serve()
