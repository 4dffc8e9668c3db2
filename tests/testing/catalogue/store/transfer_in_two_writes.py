"""Moves money with two puts, and may die between them. The twin uses a transaction."""

from store_program import IS_FAULTY, expect, native_client, retry, run

from engine.kv import commands

store = native_client()


def balances():
    return [int(row.value) if row else 10 for row in retry(store.get_many, ["payer", "payee"])]


def main():
    payer, payee = balances()
    while payer:
        payer, payee = payer - 1, payee + 1
        new = {b"payer": b"%d" % payer, b"payee": b"%d" % payee}
        if IS_FAULTY:
            for key, value in new.items():
                retry(store.put, key, value)
        else:
            retry(store.txn, [], [commands.put(*pair) for pair in new.items()])


def check():
    expect(balances(), [0, 20])


run(main, check)
