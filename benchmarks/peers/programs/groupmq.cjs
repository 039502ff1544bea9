// Benchmark program for GroupMQ, which also guarantees strict order per group.
"use strict";

const Redis = require("ioredis");
const { Queue, Worker } = require("groupmq");
const { chunks, handle, job, run } = require("./program.cjs");

const SETTINGS = [
  "one worker, using its concurrency option; sync work in one Node process",
  "atomic completion with the next reservation and no retention (defaults)",
  "no ordering delay, logging off (defaults)",
  "bulk publishing: a hundred adds awaited together with autoBatch of 100, which buffers in memory",
];

const CONNECTION = { maxRetriesPerRequest: null };

function queue() {
  const options = { redis: new Redis(job.url, CONNECTION), namespace: "peers" };
  return new Queue(job.batch_size > 1 ? { ...options, autoBatch: { size: job.batch_size } } : options);
}

async function publish() {
  const target = queue();
  for (const chunk of chunks()) {
    await Promise.all(chunk.map(({ group, payload }) => target.add({ groupId: group, data: payload })));
  }
}

async function work() {
  const worker = new Worker({
    queue: queue(),
    concurrency: job.concurrency,
    handler: ({ data }) => handle(data),
    onError: (error) => console.error(error),
  });
  await worker.run();
}

run({ publish, work, settings: SETTINGS });
