"""Server side of watches: dispatches events to clients, and lets late watches catch up.

All watches that are up to date share one position in the event history, and there is no queue for
each of them. New events are read from the history and assigned to the matching watches with the
`WatchIndex`, so other watches cost nothing. A new or resumed watch first catches up from the
history; if events that it may need are compacted, it is cancelled. A client grants credit for a
number of messages, and a watch without credit is inactive until it is renewed.

Each client is sent the shared position in one progress report for all its watches. That happens
when it checks their status, and whenever new events have replaced a fixed share of the history.

The work of one loop iteration is limited. It is counted in steps of about 0.1 µs; the remaining
work is done in the next iterations (`busy`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice

from engine.kv.commands import INTEGER_MAX
from engine.kv.messages import (
    FRAME_BYTES_MAX,
    WANTS_PROGRESS,
    WATCHES_MAX,
    Watch,
    WatchEvents,
    WatchProgress,
    watch_checksum,
)
from engine.kv.server.watch_index import (
    RECENT_KEYS_MIN,
    ClientWatches,
    RecentChanges,
    WatchedRange,
    Watcher,
    WatchIndex,
)
from engine.kv.state.event_history import DELETE, Compacted, HistoryEvent
from engine.kv.state.key_table import unpack_head, visible_fields
from engine.kv.state.old_revisions import changed_records
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import StoreState
from engine.sansio import Link

EVENTS_MAX = 1000
BYTES_MAX = 1 << 18
REVISION_BYTES_MAX = FRAME_BYTES_MAX
"""Maximum size of the events of one revision, which must fit in one message. A transaction that
appends to long values can exceed it. The affected watches are then cancelled as if the revision
were compacted, and their clients read the keys again."""
PENDING_MAX = 1 << 16
"""Maximum number of events that were assigned to watches but not sent yet. At this number, no
further events are read from the history."""
STEPS_MAX = 8_000
"""Budget for the work on watches in one iteration of the event loop, in steps of about 0.1 µs."""
LAST_ITERATIONS_MAX = 128
"""Limit on the pending work that `last_reports` finishes before it sends the final progress
reports, as a multiple of the work of one loop iteration (`STEPS_MAX`)."""
EVENT_STEPS, START_STEPS, NOTIFY_STEPS, REMOVE_STEPS = 2, 20, 100, 5
"""Costs that are charged to the budget `STEPS_MAX`: for dispatching or examining an event, starting
a watch, sending a message, and removing a watch."""
MANY_WAITING = 64
"""Number of watches waiting for past events from which it pays to build a table of each key's last
change (`RecentChanges`), instead of scanning the event history for each watch."""
KEY_STEPS = 8
"""Cost, charged to the budget `STEPS_MAX`, of examining one key when a watch catches up by checking
its keys instead of the event history."""
REPORTS_PER_HISTORY = 4
"""Number of `WatchProgress` reports that a client is sent in the time in which new events replace
the whole event history. Without them, a watch that gets no events would resume from a revision that
the history has discarded."""
REPORT_REVISIONS_MIN = 64
"""Minimum number of revisions between two `WatchProgress` reports to all clients, for each client
beyond the first. With many clients, reports thus become rarer."""

type WatchMessage = WatchEvents | WatchProgress
WireEvent = tuple[int, bytes, bool, bytes, int, int]
GAP_KEYS_MAX = 10_000
"""Maximum number of keys in a watched range for which a watch may catch up by checking each key
(`unchanged_until`) instead of reading the event history."""


class Notification:
    """Batch of events that is being sent to all watches of one range. A watch that has already
    received some of the events gets only the later ones."""

    def __init__(self, watched_range: WatchedRange, events: list[HistoryEvent], last: int) -> None:
        self.watched_range, self.last_revision, self.position = watched_range, last, 0
        self.watchers = watched_range.watchers()
        self.first_revision = events[0][0]
        size = sum([len(key) + len(record) for _, _, key, record in events])
        self.too_long = size > REVISION_BYTES_MAX
        self.events = () if self.too_long else tuple(map(_wire_event, events))
        self.steps = NOTIFY_STEPS + EVENT_STEPS * len(events) + size // 256


class Watchers:
    """All watches on a replica. A watch is sent messages only up to the number that its client has
    allowed (its credit). Call `notifications` once in each loop iteration."""

    def __init__(self, state_machine: KvStateMachine) -> None:
        self._state_machine = state_machine
        self._clients: dict[Link, ClientWatches] = {}
        self.watch_count = 0
        """Number of watches."""
        self._index = WatchIndex()
        self._dispatched_revision = 0
        """Revision up to which the events of the history have been assigned to the watches that are
        up to date (`_index`). They may not have been sent yet."""
        self._recent_changes = RecentChanges(0, ())
        self._catching_up: deque[Watcher] = deque()
        """Watches that are not in `_index` yet, because they first have to catch up to
        `_dispatched_revision`."""
        self._ranges_with_events: deque[WatchedRange] = deque()
        """Ranges with pending events."""
        self._pending_events = 0
        self._notification: Notification | None = None
        self._disconnected: list[ClientWatches] = []
        self._missed_events: list[ClientWatches] = []
        """Clients whose watches may have missed events, because the history discarded them before
        they were assigned to watches. Those watches are still in an old `WatchIndex`, and have to
        catch up again."""
        self._reports_due: dict[ClientWatches, None] = {}
        self._reported_revision = 0
        """Revision at which the last round of progress reports to all clients was scheduled."""
        self._steps_left = 0
        """Remaining budget for the work on watches in this loop iteration, in steps of about 0.1
        µs."""

    @property
    def busy(self) -> bool:
        """Return whether `notifications` has work that it can do right now."""
        if self._catching_up or self._ranges_with_events or self._notification:
            return True
        if self._disconnected or self._missed_events or self._reports_due:
            return True
        return self._dispatched_revision < self._state_machine.revision and bool(self._index)

    # --- requests ---------------------------------------------------------------------------------

    def handle_request(self, link: Link, request: Watch) -> None:
        """Start, renew or cancel a watch."""
        client = self._clients.get(link)
        if client is None:
            client = self._clients[link] = ClientWatches(link)
        self._remove(client, request.number)
        if request.credit <= 0 or len(client.watches) >= WATCHES_MAX:
            return
        watch = Watcher(client, request)
        client.watches[request.number] = watch
        client.checksum += watch_checksum(request.number, request.after, request.credit)
        self.watch_count += 1
        self._catching_up.append(watch)

    def _remove(self, client: ClientWatches, number: int) -> None:
        watch = client.watches.pop(number, None)
        if watch is not None:
            client.checksum -= watch_checksum(number, watch.notified, watch.credit)
            self.watch_count -= 1
            if watch.watched_range is not None:
                watch.watched_range.index.remove(watch)

    def get_status(self, link: Link, number: int) -> tuple[int, int]:
        """Return the number of watches of a client and the sum of their checksums, for the
        `GetWatchStatus` with this number. A progress report follows if the client wants one."""
        client = self._clients.get(link)
        if client is None:
            return 0, 0
        if number & WANTS_PROGRESS:
            client.start_reports(number)
        if client.report is not None:
            self._reports_due[client] = None
        return len(client.watches), client.checksum

    def on_disconnect(self, link: Link) -> None:
        client = self._clients.pop(link, None)
        if client is not None:
            client.connected = False
            self.watch_count -= len(client.watches)
            self._disconnected.append(client)

    def cancel_all(self) -> list[tuple[Link, list[int]]]:
        """Cancel all watches and return their numbers by client."""
        numbers_by_client = [
            (client.link, [*client.watches]) for client in self._clients.values() if client.watches
        ]
        for link in list(self._clients):
            self.on_disconnect(link)
        return numbers_by_client

    # --- one loop iteration -----------------------------------------------------------------------

    def notifications(self) -> Iterator[tuple[Link, WatchMessage]]:
        """Do one loop iteration's work on watches, and yield the messages for clients. Each kind of
        work gets a share of the budget `STEPS_MAX`, and passes what it does not use on to the next
        kind."""
        self._steps_left = STEPS_MAX // 8
        while self._disconnected and self._steps_left > 0:
            self._forget_disconnected(self._disconnected)
        self._steps_left += STEPS_MAX // 4
        self._dispatch_events()
        self._steps_left = max(self._steps_left, 0) + STEPS_MAX // 8
        while self._missed_events and self._steps_left > 0:
            self._recover_missed(self._missed_events.pop())
        self._steps_left += STEPS_MAX // 4
        for _ in range(len(self._catching_up)):  # each one once, since some are appended again
            if self._steps_left <= 0:
                break
            yield from self._catch_up(self._catching_up.popleft())
        self._steps_left += STEPS_MAX // 4
        while (self._ranges_with_events or self._notification) and self._steps_left > 0:
            yield from self._notify()
        if self._are_reports_due():
            self._schedule_reports()
        if self._reports_due:
            self._steps_left = STEPS_MAX // 4
            yield from self._report_progress()

    def last_reports(self) -> Iterator[tuple[Link, WatchMessage]]:
        """Yield each client's final `WatchProgress`, before all watches are cancelled, so that they
        can resume from a recent revision. Such a report covers only watches that are up to date, so
        pending event messages are yielded first."""
        for _ in range(LAST_ITERATIONS_MAX):
            if self.busy:
                yield from self.notifications()
        self._steps_left = INTEGER_MAX
        self._dispatch_events()
        while self._missed_events:
            self._recover_missed(self._missed_events.pop())
        self._schedule_reports()
        yield from self._report_progress()

    def _forget_disconnected(self, disconnected: list[ClientWatches]) -> None:
        client = disconnected[-1]
        while client.watches and self._steps_left > 0:
            _, watch = client.watches.popitem()
            if watch.watched_range is not None:
                watch.watched_range.index.remove(watch)
            self._steps_left -= REMOVE_STEPS
        if not client.watches:
            disconnected.pop()

    # --- event dispatch ---------------------------------------------------------------------------

    def _dispatch_events(self) -> None:
        """Read new events from the history, and queue each for the up-to-date watches of its key.
        The events of one revision are always handled together."""
        state_machine, history = self._state_machine, self._state_machine.history
        if not self._index:
            if self._catching_up and self._dispatched_revision < state_machine.revision:
                self._reset_index()
            return
        if self._dispatched_revision < history.compacted:
            self._mark_missed()
            self._reset_index()
            return
        events, newer = history.events, self._recent_changes.newer
        position, end = history.position_after(self._dispatched_revision), len(events)
        # The older half of a full history is about to be compacted, so it cannot wait.
        urgent = history.head + len(history) // 2 if history.compacted else 0
        while position < end and self._pending_events < PENDING_MAX:
            if self._steps_left <= 0 and position >= urgent:
                break
            revision = events[position][0]
            while position < end and events[position][0] == revision:
                event = events[position]
                position += 1
                newer[event[2]] = revision
                self._steps_left -= EVENT_STEPS
                self._dispatch_event(event)
            self._dispatched_revision = revision
        if position == end:
            self._dispatched_revision = max(self._dispatched_revision, state_machine.revision)
        self._recent_changes.rotate(self._dispatched_revision)

    def _dispatch_event(self, event: HistoryEvent) -> None:
        watched_range = self._index.keys.get(event[2])
        if watched_range is not None:
            self._add_pending(watched_range, event)
        for watched_range, matches_key in self._index.candidate_ranges(event[2]):
            self._steps_left -= EVENT_STEPS
            if matches_key:
                self._add_pending(watched_range, event)

    def _add_pending(self, watched_range: WatchedRange, event: HistoryEvent) -> None:
        if not watched_range.pending_events:
            self._ranges_with_events.append(watched_range)
        watched_range.pending_events.append(event)
        self._pending_events += 1

    def _reset_index(self) -> None:
        """Skip the events up to the current revision without assigning them to watches, and clear
        the table of recently changed keys. Call this only while `_index` has no watches."""
        self._dispatched_revision = self._state_machine.revision
        self._recent_changes = RecentChanges(self._dispatched_revision, ())

    def _load_recent_changes(self) -> None:
        """Rebuild the table of each key's last change (`RecentChanges`) from the event history, if
        it then reaches further back. New and resumed watches use this table to avoid scanning the
        history."""
        history = self._state_machine.history
        end = history.position_after(self._dispatched_revision)
        start = max(history.head, end - RECENT_KEYS_MIN)
        known_after = history.events[start - 1][0] if start > history.head else history.compacted
        if known_after < self._recent_changes.known_after:
            self._recent_changes = RecentChanges(known_after, history.events[start:end])
            self._steps_left -= EVENT_STEPS * (end - start)

    def _mark_missed(self) -> None:
        """Handle events that the history has discarded before they were assigned to watches. Start
        an empty `WatchIndex`, drop the unsent events, and queue all clients so that their watches
        catch up again."""
        self._index.abandoned_at = self._complete_revision()
        self._index, self._notification = WatchIndex(), None
        self._ranges_with_events, self._pending_events = deque(), 0
        self._missed_events = list(self._clients.values())

    def _recover_missed(self, client: ClientWatches) -> None:
        """Move the watches of `client` that may have missed events to the queue of watches that
        have to catch up. They are those that are still in a `WatchIndex` which `_mark_missed` has
        replaced."""
        if not client.connected:
            return
        for watch in client.watches.values():
            watched_range = watch.watched_range
            if watched_range is not None and watched_range.index is not self._index:
                self._steps_left -= REMOVE_STEPS
                watch.after = max(watch.after, watched_range.index.abandoned_at)
                watched_range.index.remove(watch)
                self._catching_up.append(watch)

    # --- progress ---------------------------------------------------------------------------------

    def _complete_revision(self) -> int:
        """Return the revision up to which all events have been sent to the watches that are up to
        date (`_index`)."""
        unsent = [one.pending_events[0][0] for one in self._ranges_with_events]
        if self._notification is not None:
            unsent.append(self._notification.first_revision)
        return min(unsent, default=self._dispatched_revision + 1) - 1

    def _are_reports_due(self) -> bool:
        state, written = self._state_machine, self._dispatched_revision - self._reported_revision
        is_affordable = written > REPORT_REVISIONS_MIN * (len(self._clients) - 1)
        kept = state.revision - state.history.compacted
        return is_affordable and written * REPORTS_PER_HISTORY > kept

    def _schedule_reports(self) -> None:
        self._reported_revision = self._dispatched_revision
        self._reports_due |= {one: None for one in self._clients.values() if one.report}

    def _report_progress(self) -> Iterator[tuple[Link, WatchMessage]]:
        if self._missed_events:
            return  # some watches have missed events, but still look up to date
        revision = self._complete_revision()
        for client in [*islice(self._reports_due, self._steps_left // NOTIFY_STEPS)]:
            del self._reports_due[client]
            if (report := client.next_report(revision)) is not None:
                yield client.link, report

    # --- catching up ------------------------------------------------------------------------------

    def _catch_up(self, watch: Watcher) -> Iterator[tuple[Link, WatchEvents]]:
        """Send a new or resumed watch the past events that it lacks, as many as one scan of the
        history finds. If it is then up to date, add it to `_index`, so that it gets new events;
        otherwise queue it again. Do neither if it was cancelled, or its client accepts no further
        messages."""
        client = watch.client
        if client.watches.get(watch.number) is not watch or not client.connected:
            return
        self._steps_left -= START_STEPS
        if watch.after < self._dispatched_revision and not self._is_unchanged(watch):
            message = self._read_history(watch)
            if message is not None:
                yield client.link, message
            if message is not None and (message.compacted or watch.credit <= 0):
                return
        if watch.after >= self._dispatched_revision:
            self._index.add(watch)
        else:
            self._catching_up.append(watch)

    def _is_unchanged(self, watch: Watcher) -> bool:
        """Advance `watch.after` past the revisions in which its keys are known not to have changed,
        without scanning the event history. Return whether the watch is then up to date."""
        if watch.end is None and self._is_key_unchanged(watch):
            return True
        state = self._state_machine
        first, last = state.key_table.positions(watch.start, watch.end)
        steps = KEY_STEPS * (last - first)
        steps += EVENT_STEPS * state.history.deletions.count_after(watch.after)
        is_cheaper = steps < EVENT_STEPS * (state.revision - watch.after)
        if last - first <= GAP_KEYS_MAX and (is_cheaper or watch.after < state.history.compacted):
            self._steps_left -= steps
            watch.after = unchanged_until(state, watch.after, watch.start, watch.end)
        return watch.after >= self._dispatched_revision

    def _is_key_unchanged(self, watch: Watcher) -> bool:
        """Return whether `RecentChanges` proves that the single key of a watch has not changed
        since the watch's position. If so, advance the watch to the current position."""
        is_unknown = watch.after < self._recent_changes.known_after
        if is_unknown and len(self._catching_up) >= MANY_WAITING:
            self._load_recent_changes()
        changes = self._recent_changes
        if watch.after < changes.known_after or changes.last_revision(watch.start) > watch.after:
            return False
        watch.after = self._dispatched_revision
        return True

    def _read_history(self, watch: Watcher) -> WatchEvents | None:
        """Read a watch's next events from the history, advance the watch, and return the message
        with those events; None if there are none. If the events are compacted or too large, return
        the message that cancels the watch."""
        state = self._state_machine
        self._steps_left -= EVENT_STEPS * min(state.revision - watch.after, RECENT_KEYS_MIN)
        try:
            events, after = state.events(watch.after, watch.start, watch.end, EVENTS_MAX, BYTES_MAX)
        except Compacted as error:
            return self._cancel_compacted(watch, error.revision)
        watch.after = after
        if not events:
            return None
        if sum([len(key) + len(record) for _, _, key, record in events]) > REVISION_BYTES_MAX:
            return self._cancel_compacted(watch, after)
        self._steps_left -= NOTIFY_STEPS + EVENT_STEPS * len(events)
        return self._message(watch, after, tuple(map(_wire_event, events)))

    # --- notification -----------------------------------------------------------------------------

    def _notify(self) -> Iterator[tuple[Link, WatchEvents]]:
        notification = self._notification
        if notification is None:
            watched_range = self._ranges_with_events.popleft()
            notification = self._notification = self._next_notification(watched_range)
        watchers = notification.watchers
        while notification.position < len(watchers) and self._steps_left > 0:
            watch = watchers[notification.position]
            notification.position += 1
            if watch.watched_range is not notification.watched_range or not watch.client.connected:
                continue
            self._steps_left -= notification.steps
            if notification.too_long:
                yield watch.client.link, self._cancel_compacted(watch, notification.last_revision)
                continue
            events = notification.events
            if watch.after >= notification.first_revision:
                events = tuple([event for event in events if event[0] > watch.after])
            if events:
                watch.after = notification.last_revision
                yield watch.client.link, self._message(watch, notification.last_revision, events)
                if watch.credit <= 0:
                    notification.watched_range.index.remove(watch)
        if notification.position == len(watchers):
            self._notification = None

    def _next_notification(self, watched_range: WatchedRange) -> Notification:
        """Take the pending events of a watched range, and return them as a `Notification`. If they
        are too many for one message, take only the first few complete revisions."""
        events, size, cut = watched_range.pending_events, 0, 0
        for position, event in enumerate(events):
            if position and event[0] != events[position - 1][0]:
                cut = position
            size += len(event[2]) + len(event[3])
            if cut and (position >= EVENTS_MAX or size > BYTES_MAX):
                break
        else:
            cut = len(events)
        part, watched_range.pending_events = events[:cut], events[cut:]
        self._pending_events -= cut
        self._steps_left -= len(events)
        if watched_range.pending_events:
            self._ranges_with_events.append(watched_range)
            return Notification(watched_range, part, watched_range.pending_events[0][0] - 1)
        return Notification(watched_range, part, self._dispatched_revision)

    def _message(self, watch: Watcher, after: int, events: tuple[WireEvent, ...]) -> WatchEvents:
        client, number, previous_revision = watch.client, watch.number, watch.notified
        client.checksum -= watch_checksum(number, previous_revision, watch.credit)
        watch.notified = after
        watch.credit -= 1
        client.on_changed(number)
        client.checksum += watch_checksum(number, after, watch.credit)
        return WatchEvents(0, number, previous_revision, after, 0, events)

    def _cancel_compacted(self, watch: Watcher, revision: int) -> WatchEvents:
        """Cancel a watch whose events up to `revision` are no longer available, and return the
        message that tells its client."""
        self._remove(watch.client, watch.number)
        return WatchEvents(0, watch.number, watch.notified, revision, revision, ())


def _wire_event(event: HistoryEvent) -> WireEvent:
    revision, kind, key, record = event
    if kind == DELETE:
        return revision, key, True, b"", 0, 0
    value, create, _, version, _ = visible_fields(record)
    return revision, key, False, value, create, version


# --- proof that a watch has missed nothing, from the keys instead of the history ------------------

# Under heavy writes the history covers a fraction of a second, less than a watch may need to resume
# on another replica. Such a watch continues if its range has not changed in the compacted gap.


def unchanged_until(state: StoreState, after: int, start: bytes, end: bytes | None) -> int:
    """Return a revision up to which a key range has certainly not changed since revision `after`.

    The result is the current revision, the last compacted revision, or `after` itself.
    """
    table, deletions, compacted = state.key_table, state.history.deletions, state.history.compacted
    modified = {key: table.head(key).mod for key in table.keys_at(*table.positions(start, end))}
    is_unwritten = max(modified.values(), default=0) <= after
    if is_unwritten and not deletions.may_include(start, end, after, state.revision):
        return state.revision
    if after >= compacted or deletions.may_include(start, end, after, compacted):
        return after
    try:
        changed = changed_records(state, compacted, start, end)
    except Compacted:
        return after
    modified |= {key: unpack_head(record).mod if record else 0 for key, record in changed.items()}
    return compacted if max(modified.values(), default=0) <= after else after
