// redlock: a lock on two resources is taken, extended and released.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const Redlock = require("redlock");

async function main(url) {
  const client = new Redis(url);
  const redlock = new Redlock([client], {retryCount: 0});
  redlock.on("clientError", assert.ifError);
  const lock = await redlock.lock(["account:1", "account:2"], 3_600_000);
  await assert.rejects(redlock.lock("account:2", 3_600_000), Redlock.LockError);
  await lock.extend(7_200_000);
  assert.ok((await client.ttl("account:1")) > 3600);
  await lock.unlock();
  assert.equal(await client.exists("account:1", "account:2"), 0);
  await client.quit();
  console.log("ok");
}

main(process.argv[2]);
