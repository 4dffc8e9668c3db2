"""Reads and writes a list under SET NX PX, and trusts the lock. The twin's write uses WATCH."""

from store_program import IS_FAULTY, expect, in_threads, redis_client, retry, work

client = redis_client()


def add(guest):
    old = client.get("guests") or b""
    work()
    client.set("guests", old + guest)


def add_unless_changed(guest):
    with client.pipeline() as transaction:
        transaction.watch("guests")
        old = transaction.get("guests") or b""
        work()
        transaction.multi()
        transaction.set("guests", old + guest).execute()


def invite(guests):
    for guest in guests:
        while not retry(client.set, "door", guest, nx=True, px=2000):
            work(0.1)
        retry(add if IS_FAULTY else add_unless_changed, guest.encode())
        retry(client.delete, "door")


in_threads(invite, "abcd", "efgh")
expect(len(set(retry(client.get, "guests"))), 8)
