// node-redis: values, a transaction, WATCH and SCAN, in both protocols.
const assert = require("node:assert/strict");
const {createClient, WatchError} = require("redis");

async function main(url) {
  for (const RESP of [2, 3]) {
    const client = await createClient({url, RESP}).connect();
    const other = await client.duplicate().connect();
    await client.flushDb();
    await client.set("a", "1", {expiration: {type: "EX", value: 3600}, condition: "NX"});
    assert.ok((await client.ttl("a")) > 0);
    assert.deepEqual(await client.multi().incr("a").set("b", "x").get("a").exec(), [2, "OK", "2"]);

    await client.watch("a");
    await other.incr("a");
    await assert.rejects(client.multi().set("a", "0").exec(), WatchError);
    assert.deepEqual(await client.mGet(["a", "b", "c"]), ["3", "x", null]);

    const keys = [];
    for await (const page of client.scanIterator({COUNT: 1})) keys.push(...page);
    assert.deepEqual(keys.sort(), ["a", "b"]);
    assert.equal((await client.clientInfo()).cmd, "client|info");
    await Promise.all([client.close(), other.close()]);
  }
  console.log("ok");
}

main(process.argv[2]);
