"""Repeats an append whose outcome is unknown. The twin repeats a compare-and-set."""

from store_program import IS_FAULTY, expect, native_client, retry

store = native_client()
for length in range(20):
    if IS_FAULTY:
        retry(store.append, "tally", "|")
    else:
        retry(store.cas, "tally", "|" * length or None, "|" * (length + 1))
expect(len(retry(store.get, "tally").value), 20)
