"""Repeats a claim, and takes its refusal for another worker's success. The twin reads the owner."""

from store_program import IS_FAULTY, expect, in_threads, native_client, retry

store, sent = native_client(), []


def send_letters(worker):
    for number in range(8):
        key = f"letter/{number}"
        is_mine = retry(store.cas, key, None, worker)
        if not is_mine and not IS_FAULTY:
            is_mine = retry(store.get, key).value == worker
        if is_mine:
            sent.append(number)


in_threads(send_letters, b"north", b"south")
expect(sorted(sent), [*range(8)])
