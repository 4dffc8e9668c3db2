"""Registers a service under a lease, and ignores that the lease has ended. The twin registers
again."""

from store_program import IS_FAULTY, expect, native_client, retry, work

from engine.errors import NotFoundError

store = native_client()


def register():
    while True:
        lease = retry(store.lease, 2)
        try:
            retry(store.put, "service/mail", "here", lease=lease.id)
        except NotFoundError:
            continue
        return lease


def beat(lease):
    work(0.1)
    try:
        retry(lease.keep_alive)
    except NotFoundError:
        return lease if IS_FAULTY else register()
    return lease


lease = register()
for _ in range(10):
    lease = beat(lease)
for _ in range(20):  # any lease may end before the read, so it has several chances
    lease = beat(lease)
    if entry := retry(store.get, "service/mail"):
        break
expect(entry and entry.value, b"here")
