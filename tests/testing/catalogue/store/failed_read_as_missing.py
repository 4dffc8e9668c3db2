"""Takes a read that fails for a key that does not exist. The twin repeats the read."""

from store_program import IS_FAULTY, expect, native_client, retry

from engine.errors import ConnectionFailed

store = native_client()


def load():
    try:
        return store.get("score") if IS_FAULTY else retry(store.get, "score")
    except ConnectionFailed:
        return None


for _ in range(15):
    row = load()
    retry(store.put, "score", str(int(row.value) + 1 if row else 1))
expect(int(retry(store.get, "score").value), 15)
