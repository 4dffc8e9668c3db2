// rate-limiter-flexible: 10 of 30 concurrent requests are allowed, with either client library.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const {RateLimiterRedis, RateLimiterRes} = require("rate-limiter-flexible");
const {createClient} = require("redis");

async function main(url) {
  const clients = [
    {storeClient: new Redis(url)},
    {storeClient: await createClient({url}).connect(), useRedisPackage: true},
  ];
  for (const options of clients) {
    const limiter = new RateLimiterRedis({...options, points: 10, duration: 3600});
    const requests = Array.from({length: 30}, () => limiter.consume("alice"));
    const refused = (await Promise.allSettled(requests)).filter(({reason}) => reason);
    for (const {reason} of refused) assert.ok(reason instanceof RateLimiterRes, reason);
    assert.equal(refused.length, 20);
    await limiter.reward("alice", 25);
    const {remainingPoints, msBeforeNext} = await limiter.get("alice");
    assert.equal(remainingPoints, 5);
    assert.ok(0 < msBeforeNext && msBeforeNext <= 3_600_000);
    await limiter.block("alice", 3600);
    await assert.rejects(limiter.consume("alice"), RateLimiterRes);
    assert.ok(await limiter.delete("alice"));
    await options.storeClient.quit();
  }
  console.log("ok");
}

main(process.argv[2]);
