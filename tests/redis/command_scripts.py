"""Scripts with one command a line, for the cases that random commands rarely or never reach."""

from __future__ import annotations

import json

from redis_scripts import (
    EXTEND_8_1,
    EXTEND_8_2,
    INCREMENT,
    INCREMENT_EXISTING,
    REACQUIRE_8_1,
    REACQUIRE_8_2,
    RELEASE,
    UNLOCK,
)


def with_scripts(script: str, **texts: str) -> str:
    """Return the commands with quoted Lua scripts in place of their names in braces."""
    return script.format(**{name: json.dumps(text) for name, text in texts.items()})


COMMAND_SCRIPTS = {
    "set": """
        set k v nx
        set k w nx
        set k w xx
        set nope w xx
        get nope
        set k x get
        set nope2 x get
        set k y nx get
        set fresh y nx get
        get k
        set k z xx get
        set k v ex 100
        ttl k
        set k w keepttl
        ttl k
        set k w
        ttl k
        set k v px 100000
        ttl k
        set k v exat 33177117420
        set k v pxat 33177117420000
        set k v nx ex 100
        set k3 v nx ex 100
        ttl k3
        setex k 100 v
        ttl k
        psetex k 100000 v
        ttl k
        set k v nx xx
        set k v xx nx
        set k v ex 1 px 1
        set k v ex 1 keepttl
        set k v keepttl ex 1
        set k v ex
        set k v ex x
        set k v ex 0
        set k v ex -1
        set k v px 0
        set k v exat 0
        set k v ex 9223372036854775807
        set k v bogus
        setex k 0 v
        setex k -5 v
        setex k x v
        psetex k 0 v
        set k v exat 1
        get k
    """,
    "numbers": """
        incr c
        incr c
        incrby c 10
        incrby c -3
        decr c
        decrby c 5
        get c
        set c 9223372036854775807
        incr c
        decr c
        set c -9223372036854775808
        decr c
        decrby c -9223372036854775808
        incrby c x
        incrby c 1.5
        incrby c " 1"
        set c abc
        incr c
        set c ""
        incr c
        set c 1.0
        incr c
        set c " 1"
        incr c
        set c 01
        incr c
        set c -0
        incr c
        set c 9223372036854775808
        incr c
        set c 5 ex 100
        incr c
        ttl c
        append c 0
        incr c
    """,
    "expiry": """
        ttl nope
        pttl nope
        set k v
        ttl k
        pttl k
        expire nope 10
        expire k 100
        ttl k
        expire k 200 nx
        expire k 200 xx
        ttl k
        expire k 100 gt
        expire k 300 gt
        expire k 400 lt
        expire k 100 lt
        ttl k
        expire k 1 nx xx
        expire k 1 gt lt
        expire k 1 bogus
        expire k x
        expire k 9223372036854775807
        expire k -9223372036854775807
        persist k
        persist k
        ttl k
        expire k 100 gt
        expire k 100 lt
        ttl k
        persist nope
        pexpire k 100000
        ttl k
        expireat k 1
        get k
        set k v
        expire k -1
        exists k
        set k v
        pexpire k 0
        exists k
        set k v
        pexpireat k 33177117420000
        getex k
        getex k ex 50
        ttl k
        getex k persist
        ttl k
        getex k persist
        getex nope ex 10
        getex k ex 0
        getex k ex x
        getex k bogus
        getex k ex 1 px 1
        getex k exat 1
        get k
    """,
    "rename": """
        rename nope k
        renamenx nope k
        rename nope nope
        rename k
        set k v
        rename k k
        renamenx k k
        set timed w ex 100000000
        rename k timed
        mget k timed
        ttl timed
        expiretime timed
        pexpiretime timed
        expiretime k
        pexpiretime k
        renamenx timed k
        set other x
        renamenx k other
        mget k other timed
        multi
        expire k 100
        rename k other
        ttl other
        renamenx other k
        ttl k
        rename other k
        exec
        mget k other
        persist k
    """,
    "sorted sets": """
        zadd z nx xx 1 a
        zadd z gt lt 1 a
        zadd z incr 1 a 2 b
        zadd z nx ch
        zincrby z nx a
        zincrby z inf a
        zincrby z -inf a
        zadd z 5e-324 b -5e-324 c 0 d
        zrangebyscore z (0 (inf withscores
        zcount z (-0x1p99999 (0
        zrange z 0 -1 byscore bylex
        zunionstore z 2 z z weights 1 -1
        zrange z 0 -1 withscores
        bzpopmin z x
        bzmpop -1 1 z min
    """,
    "streams": """
        xadd s 0-0 a b
        xadd s 0-* a b
        xadd s 99999999999999-18446744073709551615 a b
        xadd s * a b
        xadd s 18446744073709551615-18446744073709551615 a b
        xadd s * a b
        xread streams s 18446744073709551615-18446744073709551615
        xread block -1 streams s 0
        xread block x streams s 0
        xread group g c streams s 0
        xread noack streams s 0
        xtrim s limit 0
        xtrim s limit 1
        xtrim s maxlen ~ 0
        xinfo stream s
        xinfo stream
        xinfo bogus s
        xsetid s 5 entriesadded 9223372036854775807
        xadd s 6 a b
        xinfo stream s full
    """,
    "consumer groups": """
        xgroup help
        xinfo help
        xgroup
        xgroup help me
        xgroup bogus
        xgroup create s g
        xgroup create s g $ mkstream mkstream mkstream mkstream
        xgroup create s g $ mkstream entriesread 9223372036854775807
        xadd s 1 a b
        xadd s 2 a b
        xadd s 18446744073709551615-18446744073709551615 a b
        xreadgroup group g c count 1 streams s s > >
        xread streams s s 1 2
        xreadgroup group g c streams s 18446744073709551615-18446744073709551615
        xreadgroup count 1 noack noack streams s >
        xreadgroup group g c block -1 streams s >
        xclaim s g d 0 1 retrycount 9223372036854775807
        xclaim s g d 0 1
        xclaim s g d x 1
        xclaim s g d 0 1 idle x
        xclaim s g d 0 1 time
        xclaim s g d 0 1 idle -9223372036854775808
        xautoclaim s g d x 0
        xautoclaim s g d 0 0 count 576460752303423488
        xpending s g idle 0 - +
        xpending s g idle x - + 1
        xpending s g - + 5 d ignored
        xinfo stream s full count 0
        xrevrange s + -
        xdel s 2
        xreadgroup group g c streams s 0
        xtrim s maxlen 0
        xinfo stream s full
        command getkeys xgroup create s g $
        command getkeys xgroup help x
        command getkeys xinfo groups s
        command getkeys xreadgroup group streams streams streams a b > >
        eval "return redis.pcall('xgroup', 'bogus')" 0
        eval "return redis.pcall('xgroup', 'destroy', 's')" 0
        eval_ro "return redis.pcall('xgroup', 'destroy', 's', 'g')" 0
        eval_ro "return redis.pcall('xgroup', 'help')" 0
        multi
        xreadgroup group g c block 0 streams s >
        exec
        multi
        xgroup destroy s
        exec
    """,
    "long pending lists": "\n".join(
        [
            "xgroup create s g 0 mkstream",
            *[f"xadd s {number} a b" for number in range(1, 100)],
            "xreadgroup group g c streams s >",
            "xclaim s g c 0 12 99 idle 1000000",
            "xdel s 3",
            *[f"xautoclaim s g d 500000 {start} count 1" for start in (0, 0, 12, 13, 90)],
            "xgroup create s other 0",
            "xreadgroup group other c streams s >",
            "xgroup delconsumer s g c",
            "multi",
            "xgroup destroy s other",
            "xgroup create s other 0",
            "xreadgroup group other c count 2 streams s >",
            "xtrim s minid 60",
            "exec",
            "xinfo stream s full count 0",
        ]
    ),
    "cmsgpack": """
        eval "return cmsgpack.unpack(cmsgpack.pack({1, 'a', {2}}))" 0
        eval "local value = cmsgpack.unpack('') return value" 0
        eval "local value = cmsgpack.unpack(string.char(193)) return value" 0
    """,
    "flush": """
        flushdb
        mset a 1 b 2
        set c 3 ex 100
        flushdb bogus
        flushall sync async
        dbsize
        flushdb
        dbsize
        ttl c
        set c 1 keepttl
        ttl c
        flushall async
        get c
        set a 1
        watch a
        flushdb SYNC
        multi
        set a 2
        exec
    """,
    "introspection": """
        client list id 99999
        client list id 0 -1
        client list id x
        client list id
        client list type pubsub
        client list type MASTER
        client list type wrong
        client list type
        client list type normal x
        client list x
        client help x
        command help x
        command list filterby pattern GETD*
        command list filterby pattern nothing*
        command list filterby module x
        command list filterby aclcat nope
        command list filterby aclcat
        command list filterby a b
        command list x
        command getkeys eval x 3 k1 k2 k3 a
        command getkeys evalsha x 1 k
        command getkeys eval x 0
        command getkeys eval x 3 k1
        command getkeys eval x y k1
        command getkeys eval x -1 k1
        command getkeys eval x
        command getkeys rename a b
        command getkeys mset a b c
        command getkeys get a b
        command getkeys get
        command getkeys ping a
        command getkeys nope a
    """,
    "transactions": """
        multi
        set a 1
        incr a
        get a
        exec
        multi
        multi
        set a 5
        exec
        get a
        exec
        discard
        multi
        set a 9
        discard
        get a
        multi
        set a
        exec
        multi
        nonsense
        set a 11
        exec
        get a
        multi
        incr text
        set text abc
        incr text
        append text d
        get text
        del text
        exists text
        exec
        multi
        exec
        multi
        ping
        echo hello
        set b 2
        select 0
        exec
        watch a
        set a 20
        multi
        set a 21
        exec
        get a
        watch a nope
        multi
        set a 22
        mget a nope
        exec
        watch a
        unwatch
        set a 23
        multi
        get a
        exec
        watch a
        multi
        watch b
        incr a
        exec
        watch gone
        set gone 1
        del gone
        set gone 1
        multi
        ping
        exec
        multi
        set t v ex 100
        ttl t
        persist t
        ttl t
        expire t 50
        ttl t
        getex t persist
        ttl t
        exec
        multi
        set a 1
        set a 2
        set b 3
        mset a 4 b 5
        getset a 6
        getdel a
        setnx a 7
        incrby a 10
        exec
        mget a b
    """,
    "errors": r"""
        get
        get a b
        set a
        nonsense
        nonsense a b "c d"
        strlen
        mget
        exec
        discard
        multi x
        watch
        select 1
        select x
        select 0
        echo
        ping a b
        ping
        ping hello
        echo "a\r\nb"
        auth x
        auth default x
        auth nobody x
        client setname "a b"
        client setname me
        client getname
        client setname ""
        client getname
        client bogus
        client setname
        hello 4
        hello x
        hello 2 bogus
        scan x
        scan 0 count 0
        scan 0 count x
        scan 0 bogus
        scan 0 match
        cluster bogus
        evalsha ffffffffffffffffffffffffffffffffffffffff 0
        command count x
        config bogus
        quit extra
    """,
    "keys": """
        mset one 1 two 2 three 3 "f[x]" 4 f* 5
        keys ?ne
        keys o[a-n]e
        keys t[^w]ree
        keys "f\\\\[x\\\\]"
        keys f\\\\*
        keys nothing*
        keys one
        scan 0 match one count 1000
        scan 0 match t?o count 1000
        scan 0 count 1000 match three type string
        scan 0 count 1000 type hash
        keys tw*
        dbsize
        reset
        ping
    """,
    "lock scripts": with_scripts(
        """
        set k token ex 1000
        eval {extend_8_2} 1 k other 5000 0
        eval {extend_8_2} 1 absent token 5000 0
        eval {extend_8_2} 1 k token 5000 0
        eval {extend_8_2} 1 k token -9000000 0
        eval {extend_8_2} 1 k token 0 1
        eval {extend_8_2} 1 k token -1 1
        eval {extend_8_2} 1 k token 1.5 1
        eval {extend_8_2} 1 k token 1.5 0
        eval {extend_8_2} 1 k token 9223372036854775807 0
        eval {extend_8_2} 1 k token 9223372036854775807 1
        evalsha f335028e570b0f7f958d558097d9857b8dd9b09b 1 k token 5000000 1
        eval {reacquire_8_2} 1 k other 5000
        eval {reacquire_8_2} 1 k token 0
        eval {reacquire_8_2} 1 k token -1
        eval {reacquire_8_2} 1 k token 1.5
        eval {reacquire_8_2} 1 k token 5000000
        get k
        eval {extend_8_1} 1 k token 5000 0
        eval {extend_8_1} 1 k token x 1
        eval {extend_8_1} 1 k token -9000000 0
        exists k
        set k token ex 1000
        eval {extend_8_1} 1 k token 0 1
        exists k
        set k token
        eval {extend_8_1} 1 k token 5000 1
        eval {extend_8_2} 1 k token 5000 1
        ttl k
        eval {reacquire_8_1} 1 k token x
        eval {reacquire_8_1} 1 k token 0
        exists k
        set k token
        eval {reacquire_8_1} 1 k token -1
        exists k
        set k token
        eval {release} 1 k other
        eval {release} 1 k token
        eval {release} 1 k token
        set k token
        eval {unlock} 1 k other
        eval {unlock} 1 k token
        eval {unlock} 1 k token
        script load {unlock}
        script exists 4e92fdc63815b3a0a2dd1c1df3694de73607c88d ffff
        """,
        extend_8_1=EXTEND_8_1,
        extend_8_2=EXTEND_8_2,
        reacquire_8_1=REACQUIRE_8_1,
        reacquire_8_2=REACQUIRE_8_2,
        release=RELEASE,
        unlock=UNLOCK,
    ),
    "counter scripts": with_scripts(
        """
        eval {existing} 1 n 1
        eval {existing} 1 n x
        exists n
        eval {any} 1 n 5
        eval {existing} 1 n -7
        evalsha 4D15273b16b10c15e1d9202cbe93c959ab7d250b 1 n 1
        eval {any} 1 n x
        eval {existing} 1 n 9223372036854775808
        get n
        set n 9223372036854775807
        eval {any} 1 n 1
        eval {existing} 1 n 1
        set n 9223372036854775808
        eval {existing} 1 n 1
        set n text
        eval {any} 1 n 1
        get n
        multi
        set n 1
        eval {existing} 1 n 1
        eval {existing} 1 absent 1
        eval {any} 1 n x
        get n
        exec
        """,
        any=INCREMENT,
        existing=INCREMENT_EXISTING,
    ),
}
"""Scripts by name. Each starts without keys."""
