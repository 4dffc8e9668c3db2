// Two Socket.IO servers with the Redis adapter, one at each URL, and a client at each server.
const assert = require("node:assert/strict");
const {once} = require("node:events");
const {createServer} = require("node:http");
const {createAdapter} = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const {Server} = require("socket.io");
const {io: connect} = require("socket.io-client");

const TIMEOUT = 3600_000;

async function start(url) {
  const [publisher, subscriber] = [new Redis(url), new Redis(url)];
  const http = createServer();
  const adapter = createAdapter(publisher, subscriber, {requestsTimeout: TIMEOUT});
  const server = new Server(http, {adapter});
  await subscriber.ping(); // which follows the adapter's subscriptions
  await once(http.listen(0, "127.0.0.1"), "listening");
  const client = connect(`ws://127.0.0.1:${http.address().port}`, {transports: ["websocket"]});
  client.on("question", (acknowledge) => acknowledge(client.id));
  await new Promise((resolve) => client.on("connect", resolve));
  return {server, id: client.id};
}

async function main(urls) {
  const started = await Promise.all(urls.map(start));
  const ids = started.map(({id}) => id).sort();
  for (const {server} of started) {
    assert.deepEqual((await server.fetchSockets()).map(({id}) => id).sort(), ids);
    assert.deepEqual((await server.timeout(TIMEOUT).emitWithAck("question")).sort(), ids);
  }
  console.log("ok");
  process.exit(0);
}

main(process.argv.slice(2));
