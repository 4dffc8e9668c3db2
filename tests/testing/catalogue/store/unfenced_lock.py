"""Reads and writes a list under a lock, and trusts the lock. The twin's write compares."""

from contextlib import suppress

from store_program import IS_FAULTY, NO_ANSWER, expect, in_threads, native_client, retry, work

from engine.kv.locks.fenced import FencedLock, LockLost


def add(store, guest):
    old = store.get("guests")
    work()
    if IS_FAULTY:
        return store.put("guests", old.value + guest)
    return store.cas_revision("guests", old.modified, old.value + guest)


def invite(guests):
    store = native_client()
    for guest in guests:
        is_added = False
        while not is_added:
            with suppress(LockLost, *NO_ANSWER), FencedLock(store, "door", ttl=2):
                is_added = add(store, guest.encode())


retry(native_client().cas, "guests", None, "")
in_threads(invite, "abcd", "efgh")
expect(len(set(retry(native_client().get, "guests").value)), 8)
