// Copies a topic in a consumer group with KafkaJS: copy.js MODULE ADDRESS GROUP INPUT OUTPUT GUARANTEE
const [library, address, groupId, input, output, guarantee] = process.argv.slice(2);
const { Kafka } = require(library);

const kafka = new Kafka({ brokers: [address] });
const isExact = guarantee === "exactly-once";
const stopped = new Promise((resolve) => process.once("SIGTERM", () => resolve("stopped")));

// Returns a function that copies a batch. An earlier producer's transaction is over by then.
async function copier(producer) {
  let transaction = isExact ? await producer.transaction() : null;
  return async ({ partition, messages }) => {
    const copies = { topic: output, messages: messages.map(({ key, value }) => ({ key, value })) };
    await (transaction ?? producer).send(copies);
    if (!transaction) return;
    const partitions = [{ partition, offset: `${Number(messages.at(-1).offset) + 1}` }];
    await transaction.sendOffsets({ consumerGroupId: groupId, topics: [{ topic: input, partitions }] });
    await transaction.commit();
    transaction = await producer.transaction();
  };
}

// After a failed heartbeat, KafkaJS 1 fetches again while it still hands out the batches of the fetch before. So a
// batch can come twice, and two at once. What is fetched after a join is not filtered: that tests the group's offsets.
function onceAndInTurn(consumer, copy) {
  const copiedTo = new Map();
  let previous = Promise.resolve();
  consumer.on(consumer.events.GROUP_JOIN, () => copiedTo.clear());
  return ({ partition, messages: all }) =>
    (previous = previous.then(async () => {
      const messages = all.filter(({ offset }) => Number(offset) > (copiedTo.get(partition) ?? -1));
      if (messages.length === 0) return;
      await copy({ partition, messages });
      copiedTo.set(partition, Number(messages.at(-1).offset));
    }));
}

// Copies until the first error. The next producer aborts the transaction that this one leaves open.
async function work() {
  const exact = { transactionalId: groupId, idempotent: true, maxInFlightRequests: 1 };
  const producer = kafka.producer(isExact ? exact : {});
  const consumer = kafka.consumer({ groupId, retry: { restartOnFailure: async () => false } });
  const { promise: failed, fail } = failure();
  let hasFailed = false;
  consumer.on(consumer.events.CRASH, ({ payload }) => fail(payload.error));
  try {
    await producer.connect();
    const copy = onceAndInTurn(consumer, await copier(producer));
    await consumer.connect();
    await consumer.subscribe({ topic: input, fromBeginning: true });
    await consumer.run({
      autoCommit: !isExact,
      eachBatchAutoResolve: false,
      eachBatch: async ({ batch, resolveOffset }) => {
        if (hasFailed) return;
        try {
          await copy(batch);
        } catch (error) {
          hasFailed = true;
          return fail(error);
        }
        resolveOffset(batch.lastOffset());
      },
    });
    return await Promise.race([stopped, failed]);
  } finally {
    await Promise.allSettled([consumer.disconnect()]);
    await Promise.allSettled([producer.disconnect()]);
  }
}

function failure() {
  let fail;
  const promise = new Promise((resolve) => (fail = resolve));
  return { promise, fail };
}

async function main() {
  for (;;) {
    const end = await work().catch((error) => error);
    if (end === "stopped") process.exit(0);
    console.error(end);
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

main();
