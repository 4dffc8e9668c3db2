// Measures BullMQ: `bullmq_jobs.js URL JOBS CONCURRENCY` prints empty jobs per second.
// One process enqueues so many jobs at a time, and has a worker that runs as many at a time. The
// time runs from the first job that is enqueued to the last that is completed.
const {Queue, Worker} = require("bullmq");

async function main(url, jobs, concurrency) {
  const queue = new Queue("jobs", {connection: {url}});
  const worker = new Worker("jobs", async () => {}, {connection: {url}, concurrency});
  let [added, completed] = [0, 0];
  const finished = new Promise((resolve, reject) => {
    worker.on("completed", () => ++completed === jobs && resolve()).on("error", reject);
  });
  async function produce() {
    while (added++ < jobs) await queue.add("empty", {});
  }
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);
  const began = performance.now();
  await Promise.all([finished, ...Array.from({length: concurrency}, produce)]);
  console.log((1000 * jobs) / (performance.now() - began));
  await Promise.all([worker.close(), queue.close()]);
}

main(process.argv[2], ...process.argv.slice(3).map(Number));
