// A client with the default settings for Sentinel. For each line of stdin it writes and reads a
// key, and prints the port and the role in the INFO of its server.
// node sentinel_client.js CLIENT PORT...
const assert = require("node:assert/strict");
const readline = require("node:readline");

const [name, ...ports] = process.argv.slice(2);
const sentinels = ports.map((port) => ({host: "127.0.0.1", port: Number(port)}));

function nodeRedis(options) {
  const all = {name: "mymaster", sentinelRootNodes: sentinels, ...options};
  return require("redis").createSentinel(all).on("error", console.error).connect();
}

function ioredis(options) {
  const Redis = require("ioredis");
  return new Redis({name: "mymaster", sentinels, ...options});
}

const CLIENTS = {
  "node-redis": () => nodeRedis({}),
  "node-redis-replicas": () => nodeRedis({replicaPoolSize: 1}),
  // The settings of docs/store/redis.md.
  "node-redis-ping": () =>
    nodeRedis({sentinelClientOptions: {pingInterval: 1000, socket: {socketTimeout: 3000}}}),
  "ioredis-master": () => ioredis({}),
  "ioredis-slave": () => ioredis({role: "slave"}),
};

async function main() {
  const client = await CLIENTS[name]();
  for await (const line of readline.createInterface({input: process.stdin})) {
    await client.set(name, line);
    assert.equal(await client.get(name), line);
    const info = await (client.call ? client.info() : client.sendCommand(false, ["INFO"]));
    console.log(info.match(/^tcp_port:(\d+)/m)[1], info.match(/^role:(\w+)/m)[1]);
  }
  process.exit();
}

main();
