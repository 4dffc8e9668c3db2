"""pottery: Redlock, NextID and the containers."""

import sys

import redis
from pottery import NextID, RedisCounter, RedisDeque, RedisDict, RedisList, RedisSet, Redlock

client = redis.from_url(sys.argv[1])
masters = {client}
lock, rival = [Redlock(key="report", masters=masters, auto_release_time=3600) for _ in range(2)]
with lock:
    assert not rival.acquire(blocking=False)
    lock.extend()
    assert lock.locked()
assert rival.acquire(blocking=False)
rival.release()

ids = NextID(key="orders", masters=masters)
assert [next(ids) for _ in range(3)] == [1, 2, 3]
ages = RedisDict({"alice": 30, "bob": 40}, redis=client, key="ages")
ages["carol"] = ages.pop("bob") + 1
assert ages.to_dict() == {"alice": 30, "carol": 41}

letters = RedisCounter("banana", redis=client, key="letters")
letters.update({"a": 1, "n": 1})
assert letters.most_common(2) == [("a", 4), ("n", 3)]

odd, prime = RedisSet({1, 3, 5}, redis=client), RedisSet({2, 3, 5}, redis=client)
assert odd.intersection(prime) == {3, 5}
odd.update(prime)
assert odd.to_set() == {1, 2, 3, 5}

squares = RedisList([1, 9, 16], redis=client, key="squares")
squares.insert(1, 4)
squares[0] = 0
del squares[2]
assert squares.to_list() == [0, 4, 16]

recent = RedisDeque([1, 2, 3], maxlen=3, redis=client, key="recent")
recent.append(4)
recent.rotate()
assert list(recent) == [4, 2, 3]
print("ok")
