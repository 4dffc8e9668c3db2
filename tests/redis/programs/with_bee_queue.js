// bee-queue: a result, a retry, a failure, and a delayed job.
// A second argument is a hash tag for all keys.
const assert = require("node:assert/strict");
const {once} = require("node:events");
const Queue = require("bee-queue");

async function main(url, prefix = "bq") {
  const queue = new Queue("jobs", {redis: {url}, prefix, isWorker: false});
  const worker = new Queue("jobs", {redis: {url}, prefix, activateDelayedJobs: true});
  await Promise.all([queue.ready(), worker.ready()]);
  worker.process(async (job) => {
    if (job.options.retries) throw new Error("not yet");
    return job.data.reduce((sum, number) => sum + number);
  });
  async function outcome(job, event) {
    const [[, value]] = await Promise.all([once(queue, `job ${event}`), job.save()]);
    return value;
  }

  assert.equal(await outcome(queue.createJob([1, 2]), "succeeded"), 3);
  assert.equal(await outcome(queue.createJob([3, 4]).retries(2), "succeeded"), 7);
  assert.equal(await outcome(queue.createJob([5]).delayUntil(Date.now() + 200), "succeeded"), 5);
  assert.match((await outcome(queue.createJob([]), "failed")).message, /empty array/);
  assert.equal(await worker.checkStalledJobs(), 0);
  const {succeeded, failed, active} = await queue.checkHealth();
  assert.deepEqual([succeeded, failed, active], [3, 1, 0]);
  await worker.close();
  await queue.destroy();
  await queue.close();
  console.log("ok");
}

main(...process.argv.slice(2));
