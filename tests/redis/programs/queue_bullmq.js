// A producer or a worker of BullMQ; tests/redis/queue_traffic.py has the protocol.
const fs = require("node:fs");
const {createInterface} = require("node:readline");
const {setTimeout} = require("node:timers/promises");
const {Queue, Worker} = require("bullmq");

const [role, prefix] = process.argv.slice(2);
const options = {connection: require(`${process.cwd()}/connection.js`), ...(prefix && {prefix})};
const report = (...words) => fs.writeSync(1, `${words.join(" ")}\n`);
const log = (error) => console.error(error.message);

function work() {
  const worker = new Worker("jobs", job, options).on("error", log);

  async function job({data: number}) {
    report("received", number, (await worker.backend.client).stream.remotePort ?? 0);
    if (await fs.promises.rename("hold", "held").then(() => true, () => false)) {
      report("holding", number);
      while (fs.existsSync("held")) await setTimeout(10);
    }
    report("done", number);
  }
}

// Do what a worker does once `lockDuration` has passed, and retry jobs that stalled too often.
async function recover(queue) {
  const {waiting, active, failed} = await queue.getJobCounts();
  if (!waiting) {
    const locks = (await queue.getActive()).map(({id}) => queue.toKey(`${id}:lock`));
    await (await queue.backend.client).del(queue.toKey("stalled-check"), ...locks);
    const worker = new Worker("jobs", null, {...options, autorun: false}).on("error", log);
    await worker.moveStalledJobsToWait().finally(() => worker.close());
    await queue.retryJobs();
  }
  return waiting + active + failed;
}

async function produce() {
  const queue = new Queue("jobs", options).on("error", log);
  for await (const line of createInterface({input: process.stdin})) {
    try {
      if (line === "recover") {
        report("left", await recover(queue));
      } else {
        await queue.add("job", line);
        report("acknowledged");
      }
    } catch (error) {
      log(error);
      report("refused");
    }
  }
}

role === "work" ? work() : produce();
