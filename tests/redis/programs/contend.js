// Counts and takes locks until standard input is closed; see contend.py.
const fs = require("node:fs");
const Redis = require("ioredis");
const {RateLimiterRedis} = require("rate-limiter-flexible");
const Redlock = require("redlock");

const HOUR = 3600;
const [url, folder, ...names] = process.argv.slice(2);
let stop = false;
process.stdin.on("end", () => (stop = true)).resume();

function counter(client, key) {
  const limiter = new RateLimiterRedis({storeClient: client, points: 1e6, duration: HOUR});
  return async () => (await limiter.consume(key)).consumedPoints;
}

function lock(client, key) {
  const redlock = new Redlock([client], {retryCount: 0});
  let clientError;
  redlock.on("clientError", (error) => (clientError = error));
  return async () => {
    const held = await redlock.lock(key, 1000 * HOUR).catch(() => null);
    if (clientError) throw clientError;
    if (!held) return false;
    fs.mkdirSync(`${folder}/${key}`);
    await client.get("anything").finally(() => fs.rmdirSync(`${folder}/${key}`));
    await held.unlock();
    return true;
  };
}

async function repeat(key, makeAttempt) {
  // ioredis reconnects, and then sends the command again that had no reply.
  const client = new Redis(url).on("error", () => {});
  const attempt = makeAttempt(client, key);
  for (let result = {}; !stop && !result.error; ) {
    const started = performance.now();
    result = await attempt().then((result) => ({result}), (error) => ({error: `${error}`}));
    console.log(JSON.stringify({key, seconds: (performance.now() - started) / 1000, ...result}));
  }
  client.disconnect();
}

for (const name of names) {
  repeat(`count.rate-limiter-flexible.${name}`, counter);
  repeat(`lock.redlock.${name}`, lock);
}
