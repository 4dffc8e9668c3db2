// A producer or a worker of BullMQ; tests/redis/processes/test_queues.py has the protocol.
const {createInterface} = require("node:readline");
const {Queue, Worker} = require("bullmq");

const [role, url, prefix, patience] = process.argv.slice(2);
const options = {connection: {url, retryStrategy: () => 200}, prefix};
const report = (error) => console.log("error", error.message);

async function produce() {
  const queue = new Queue("jobs", options).on("error", report);
  for await (const number of createInterface({input: process.stdin})) {
    await queue.add("job", number).then(
      () => console.log("acknowledged", number),
      (error) => console.log("refused", number, error.message),
    );
  }
}

if (role === "work") {
  const stalling = {lockDuration: 1000 * patience, stalledInterval: 1000, maxStalledCount: 100};
  const job = async ({data}) => console.log("done", data);
  new Worker("jobs", job, {...options, ...stalling, concurrency: 4}).on("error", report);
  console.log("connected");
} else {
  produce();
}
