// BullMQ: a result, a retry, a failure, a delayed job, priorities, a flow, and QueueEvents.
// A second argument is a hash tag for all keys.
const assert = require("node:assert/strict");
const {once} = require("node:events");
const {FlowProducer, Queue, QueueEvents, Worker} = require("bullmq");

const HANDLERS = {
  add: (job) => job.data.reduce((sum, number) => sum + number),
  addChildren: async (job) => HANDLERS.add({data: Object.values(await job.getChildrenValues())}),
  async succeedAtLast(job) {
    await job.updateProgress(job.attemptsMade);
    if (job.attemptsMade < 2) throw new Error("not yet");
    return "done";
  },
};

async function main(url, prefix = "bull") {
  const options = {connection: {url}, prefix};
  const queue = new Queue("jobs", options);
  const flows = new FlowProducer(options);
  const events = new QueueEvents("jobs", {...options, lastEventId: "0"});
  const completed = [];
  events.on("completed", ({returnvalue}) => completed.push(returnvalue));
  await queue.addBulk([3, 1, 2].map((n) => ({name: "add", data: [n], opts: {priority: n}})));
  const worker = new Worker("jobs", async (job) => HANDLERS[job.name](job), options);
  while (completed.length < 3) await once(events, "completed");
  assert.deepEqual(completed, [1, 2, 3]);

  const run = async (...job) => (await queue.add(...job)).waitUntilFinished(events);
  assert.equal(await run("add", [3, 4], {delay: 200}), 7);
  assert.equal(await run("succeedAtLast", {}, {attempts: 3, backoff: 10}), "done");
  await assert.rejects(run("succeedAtLast", {}, {attempts: 2}), /not yet/);
  const children = [[1, 2], [3, 4]].map((data) => ({name: "add", queueName: "jobs", data}));
  const {job} = await flows.add({name: "addChildren", queueName: "jobs", children});
  assert.equal(await job.waitUntilFinished(events), 10);

  const counts = await queue.getJobCounts("completed", "failed", "active");
  assert.deepEqual(counts, {completed: 8, failed: 1, active: 0});
  assert.equal(await queue.getWorkersCount(), 1);
  await worker.close();
  assert.equal((await queue.clean(0, 100, "failed")).length, 1);
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
  await Promise.all([queue, flows, events].map((part) => part.close()));
  console.log("ok");
}

main(...process.argv.slice(2));
