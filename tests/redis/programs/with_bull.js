// bull: a result, a retry, a failure, and a delayed job.
// A second argument is a hash tag for all keys.
const assert = require("node:assert/strict");
const Queue = require("bull");

async function main(url, prefix = "bull") {
  const [queue, worker] = [0, 1].map(() => new Queue("jobs", url, {prefix}));
  worker.process("add", async (job) => job.data.reduce((sum, number) => sum + number));
  worker.process("succeedAtLast", async (job) => {
    if (job.attemptsMade < 2) throw new Error("not yet");
    return "done";
  });
  const run = async (...job) => (await queue.add(...job)).finished();
  assert.equal(await run("add", [1, 2], {priority: 1}), 3);
  assert.equal(await run("add", [3, 4], {delay: 200}), 7);
  assert.equal(await run("succeedAtLast", {}, {attempts: 3, backoff: 10}), "done");
  await assert.rejects(run("succeedAtLast", {}, {attempts: 2}), /not yet/);
  const {completed, failed, active} = await queue.getJobCounts();
  assert.deepEqual([completed, failed, active], [3, 1, 0]);
  await worker.close();
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
  await queue.close();
  console.log("ok");
}

main(...process.argv.slice(2));
