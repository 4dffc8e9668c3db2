// ioredis: automatic pipelines, WATCH, a stream of keys, and a command that is defined in Lua.
const assert = require("node:assert/strict");
const Redis = require("ioredis");

async function main(url) {
  const client = new Redis(url, {enableAutoPipelining: true});
  const other = new Redis(url);
  const keys = Array.from({length: 50}, (_, number) => `item:${number}`);
  await Promise.all(keys.map((key) => client.set(key, key, "EX", 3600)));
  assert.deepEqual(await Promise.all(keys.map((key) => client.get(key))), keys);
  const pages = await client.scanStream({match: "item:*", count: 20}).toArray();
  assert.deepEqual(pages.flat().sort(), keys.sort());

  await other.watch("count");
  await client.incr("count");
  assert.equal(await other.multi().set("count", 0).exec(), null);
  assert.deepEqual(await other.multi().incr("count").exec(), [[null, 2]]);

  other.defineCommand("multiply", {
    numberOfKeys: 1,
    lua: "return redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) * ARGV[1], 'GET')",
  });
  assert.equal(await other.multiply("count", 21), "2");
  assert.equal(await other.multiply("count", 1), "42");
  await Promise.all([client.quit(), other.quit()]);
  console.log("ok");
}

main(process.argv[2]);
