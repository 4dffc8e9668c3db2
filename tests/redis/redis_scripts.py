"""Lua scripts exactly as client libraries send them: the gateway knows them by their digests."""

from __future__ import annotations

RELEASE = """
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then
            return 0
        end
        redis.call('del', KEYS[1])
        return 1
    """
"""`lock.release` of redis-py."""

_EXTEND = """
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then
            return 0
        end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then
            expiration = 0
        end
        if expiration < 0 then
            return 0
        end

        local newttl = ARGV[2]
        if ARGV[3] == "0" then
            newttl = ARGV[2] + expiration
        end
"""
EXTEND_8_1 = f"""{_EXTEND}        redis.call('pexpire', KEYS[1], newttl)
        return 1
    """
EXTEND_8_2 = f"""{_EXTEND}        if tonumber(newttl) <= 0 then
            return 1
        end
        redis.call('pexpire', KEYS[1], newttl)
        return 1
    """
"""`lock.extend` of redis-py, up to 8.1 and since 8.2."""

REACQUIRE_8_1 = """
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then
            return 0
        end
        redis.call('pexpire', KEYS[1], ARGV[2])
        return 1
    """
REACQUIRE_8_2 = """
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then
            return 0
        end
        if tonumber(ARGV[2]) > 0 then
            redis.call('pexpire', KEYS[1], ARGV[2])
        end
        return 1
    """
"""`lock.reacquire` of redis-py, up to 8.1 and since 8.2."""

UNLOCK = """
    if redis.call("get",KEYS[1]) == ARGV[1] then
        return redis.call("del",KEYS[1])
    else
        return 0
    end"""
"""`Redlock.unlock` of redlock-py 1.0.8."""

INCREMENT_EXISTING = """
                    local exists = redis.call('EXISTS', KEYS[1])
                    if (exists == 1) then
                        return redis.call('INCRBY', KEYS[1], ARGV[1])
                    else return false end
                    """
INCREMENT = """
                    return redis.call('INCRBY', KEYS[1], ARGV[1])
                    """
"""`cache.incr` of django-redis 7.0.0: without and with `ignore_key_check`."""

SCRIPTS = {
    "c3f8721cbb97f72bc19e972846bd7aaf91901658": RELEASE,
    "a4e8783852e6b949f9ef3a97212805108459a890": EXTEND_8_1,
    "f335028e570b0f7f958d558097d9857b8dd9b09b": EXTEND_8_2,
    "1cac51482acf5858da00f6d685d68f886cd6b6b2": REACQUIRE_8_1,
    "86adac77e1e4eac7090cbbe12386ad98a2b4124c": REACQUIRE_8_2,
    "4e92fdc63815b3a0a2dd1c1df3694de73607c88d": UNLOCK,
    "f4a7da3e5d8ea3b46642af08427151cae0190400": INCREMENT_EXISTING,
    "4d15273b16b10c15e1d9202cbe93c959ab7d250b": INCREMENT,
}
"""Texts by their SHA-1 digest."""
