"""Raft consensus: a replicated log, kept by a group of members that may fail.

This package corresponds to the `raft` lab of MIT's 6.824. It contains only the algorithm, as
described in the paper (Ongaro and Ousterhout, "In search of an understandable consensus algorithm",
2014) and in Ongaro's thesis (2014). `engine.replica` runs it as a server process. Each paragraph
below names the module with the details.

**Log and leader.** Each member keeps a log of entries. Time is divided into numbered *terms*; each
term has at most one *leader*. Only the leader adds entries, and it only appends. An entry is
identified by its index and term. Two logs that contain the same entry are equal up to that entry,
because a follower accepts an entry only if it has the previous one (`follower`). An entry is
*committed*, and never lost, when a quorum of voters has it on disk (`leader`).

**Quorum.** A quorum is a majority of the voters. Any two majorities share a member, so a new leader
has always contacted a member that knows all committed entries (`membership`). No member votes for a
candidate whose log is behind its own (`vote_requests`). Membership changes one voter at a time, or
through a joint configuration that requires both majorities (`membership_change`).

**Elections.** A *follower* that receives nothing from a leader for an election timeout first checks
whether it would win (`candidate`: the pre-vote). If so, it increments its term, votes for itself
and requests votes. A member votes once per term, and syncs its vote to disk before it replies.
Election timeouts are random, so that usually one member starts before the others. They double after
a failed campaign, because an election takes two fsyncs and a disk may be slow. A member in contact
with a leader ignores candidates, so a member that returns from a partition cannot depose the
leader. A leader without contact to a quorum steps down (check-quorum), so clients do not wait for
it.

**New leader.** A new leader does not know which entries are committed. It appends an empty entry of
its own term; once that entry is committed, all entries before it are committed as well. Counting
copies of earlier entries would be wrong: figure 8 of the paper shows how an entry on a majority can
still be overwritten. Until then the leader answers no reads and changes no members.

**Replication** (`progress`). The leader probes for the point where a follower's log diverges,
backing up one term at a time. Then it streams entries, with one message in flight on a short
network path and more on a long one. A follower acknowledges entries when they are on its disk. It
answers heartbeats at once, because a slow disk does not mean a dead member.

**Reads** (`read_index`) are served at the commit index after a round of heartbeats that started
later than the reads has shown that there is no newer leader. A server can also run such a round
itself, without involving the Raft node (`read_probes`).

**Snapshots** (`snapshots`) replace the beginning of a log: locally when the state machine has
written one, and on a follower that is too far behind when its leader sends one.

**Durability.** The node lists the records to write and the messages that must wait for the sync;
the server loop (`engine.sansio_server.Server`) holds those messages back. A log that was damaged on
disk still knows where it ended (`engine.storage`). Its member votes again once its log is that long
again.

`node` combines all of this without I/O: events in, required actions out, no clock and no sockets.
`engine.testing` contains the simulation with fault injection, the invariant checker, and the model
checker that enumerates small histories.
"""
