"""Jobs that are cancelled in bulk, or acknowledged in transactions, on simulated brokers."""

import asyncio

import pytest

from millpond._jobs.backend_types import Put
from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.status import Status, put_of
from millpond._transport.admin.topics import delete_topic
from millpond.errors import QueueFull
from millpond.receipts import Outcome
from millpond.tasks import TaskAdmin
from millpond.tasks._rules.jobs import Jobs
from millpond_broker.queues import flush_timer
from tests.sim.cluster.script import play

TOPIC = "tasks.shop.queue-default"


async def send(tasks, names, **fields):
    now_ms = tasks._port.now_ms()
    await tasks._jobs.send(
        [TaskCall(name, "mail", "default", NULL, now_ms, 10**8, **fields) for name in names]
    )


async def scanned(tasks, state):
    found, cursor = [], None
    while True:
        step = await tasks.scan(state=state, after=cursor)
        found += filter(None, step.items)
        if (cursor := step.rest(len(step.items))) is None:
            return found


def test_waiting_jobs_are_cancelled_together_and_one_that_was_taken_meanwhile_by_itself(monkeypatch):
    monkeypatch.setattr("millpond_broker.queues.single_messages.STEP_MESSAGES", 16)
    singly, cancel = [], Jobs.cancel
    monkeypatch.setattr(Jobs, "cancel", lambda jobs, job, lane: singly.append(job) or cancel(jobs, job, lane))

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await send(tasks, [f"now-{number}" for number in range(100)])
            await send(tasks, ["later"], due_ms=tasks._port.now_ms() + 10**7)
            await send(tasks, ["urgent"], priority="high")
            found = await scanned(tasks, None)
            failed, held = [(await client.receipts.receive(TOPIC, TOPIC, wait=5))[0] for _ in range(2)]
            await client.receipts.settle([Outcome(receipt=failed.receipt, outcome="nack", delay=3600)])
            begun = {failed.key.decode(), held.key.decode()}
            spared = {f"now-{number}" for number in range(0, 100, 3)} - begun
            chosen = [job for job in found if job.info.id not in spared]
            assert await tasks.change(chosen, "cancel") == 102 - len(spared)
            assert singly == [held.key.decode()]
            await client.receipts.settle([Outcome(receipt=held.receipt, outcome="release")])
            assert (await tasks.wait(singly[0])).state == "cancelled"
            attempts = {job.info.id: job.info.attempts for job in await scanned(tasks, "cancelled")}
            assert attempts == {job.info.id: int(job.info.id in begun) for job in chosen}
            queue = await client.admin.describe_queue(TOPIC, TOPIC)
            assert (queue.ready, queue.waiting) == (len(spared), 0)
            assert {job.info.id for job in await scanned(tasks, "queued")} == spared
            assert not await client.admin.list_scheduled(TOPIC)

    play(story, 1, 1)


def test_a_transaction_waits_for_no_tick_of_its_queue(monkeypatch):
    intervals, hurry = [], flush_timer.FlushTimer.hurry

    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("t", [b"job"] * 11)
        async with client.producer(transactional_id="x") as producer:
            for message in await client.receipts.receive("t", "g", max_messages=11, wait=5):
                began = asyncio.get_running_loop().time()
                async with producer.transaction() as transaction:
                    transaction.ack(message)
                intervals.append(asyncio.get_running_loop().time() - began)

    monkeypatch.setattr(flush_timer.FlushTimer, "hurry", lambda timer, ms: hurry(timer, 10 * ms))
    play(story, 1, 1)
    assert max(intervals[1:]) < 0.1, "in virtual time, with ticks that far apart"


def test_jobs_beyond_one_page_are_counted_listed_and_traced(monkeypatch):
    monkeypatch.setattr("millpond.tasks.backends.cluster.PAGE_MESSAGES", 1)
    monkeypatch.setattr("millpond.admin.trace.SCHEDULED_MAX", 2)

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await client.admin.create_topic(TOPIC, partitions=1)
            await client.admin.alter_queue(TOPIC, TOPIC)
            await send(tasks, "abcdef")
            for _ in range(5):
                (taken,) = await client.receipts.receive(TOPIC, TOPIC, wait=5)
                await client.receipts.settle([Outcome(receipt=taken.receipt, outcome="nack", delay=3600)])
            counts, is_whole = await tasks.counts_within(2)
            assert (counts["retrying"], counts["queued"], is_whole) == (5, 1, False)
            assert await tasks.counts_within(1000) == (counts, True)
            assert [job.id for job in await tasks.jobs(state="retrying", limit=2)] == ["e", "d"]
            for hours, name in enumerate("xyz", 1):
                await send(tasks, [name], due_ms=tasks._port.now_ms() + hours * 3_600_000)
            assert (await client.admin.trace(TOPIC, id="z")).state == "scheduled"
            assert (await tasks.counts(task="mail"))["scheduled"] == 3

    play(story, 1, 1)


def test_jobs_that_have_taken_the_offsets_of_scanned_ones_are_not_cancelled():
    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await send(tasks, [f"old-{number}" for number in range(20)])
            found = await scanned(tasks, "queued")
            partitions = len(client.connection.view.topics[TOPIC].partitions)
            await delete_topic(client.connection, TOPIC, client.connection.deadline(None), discards_jobs=True)
            await client.admin.create_topic(TOPIC, partitions=partitions)
            await send(tasks, [f"new-{number}" for number in range(60)])
            await tasks.change(found, "cancel")
            assert (len(found), len(await scanned(tasks, "queued"))) == (20, 60)

    play(story, 1, 1)


def test_no_reader_sees_a_job_that_its_full_queue_then_refuses():
    """Rule J1."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await send(tasks, ["first"])
            await client.admin.alter_queue(TOPIC, TOPIC, depth=1)
            with pytest.raises(QueueFull):  # noqa: PT012 - each partition has a share of the depth
                for number in range(100):
                    await asyncio.sleep(1)
                    await send(tasks, [f"filler-{number}"])
            call = TaskCall("second", "mail", "default", NULL, tasks._port.now_ms(), 10**8)
            enqueueing = asyncio.ensure_future(tasks._jobs.enqueue(call, is_named=True))
            reads = []
            while not enqueueing.done():
                reads.append(asyncio.ensure_future(tasks._jobs.read("second")))
                await asyncio.sleep(0.0002)
            assert not any(await asyncio.gather(*reads))
            assert isinstance(enqueueing.exception(), QueueFull)

    play(story, 1, 3)


def test_lists_and_counts_of_ended_jobs_go_on_after_a_restart(monkeypatch):
    """Rule J10."""
    monkeypatch.setattr("millpond_broker.storage.job_records.SLICE_BYTES", 2000)
    monkeypatch.setattr("millpond._jobs.owner.catalog.LISTED_MAX", 3)
    names = [f"a-long-common-prefix-{number:03}" for number in range(300)]

    async def story(world, client):
        async with TaskAdmin(client, "shop") as tasks:
            port, now_ms = tasks._port, tasks._port.now_ms()
            for number, name in enumerate(names):
                call = TaskCall(
                    name, "mail" if number % 3 else "bill", "default", NULL, now_ms + number // 7, 10**8
                )
                await port.put(
                    [put_of(Status(call).ended("done" if number % 10 else "cancelled", now_ms), 0, now_ms)]
                )
            await port.put([Put("job:corrupt", b"no status", 0)])
            await send(tasks, ["waiting"])
            assert [job.id for job in await tasks.jobs(state="cancelled")] == names[::10][::-1]
            await tasks.retry(names[0])
            for _ in range(2):
                counts = await tasks.counts(task="bill")
                assert {state: n for state, n in counts.items() if n} == {
                    "done": 90,
                    "cancelled": 9,
                    "queued": 1,
                }
                page = await tasks.jobs(state="done", limit=20, before=names[150])
                assert [job.id for job in page] == [it for it in names[149::-1] if it[-1] != "0"][:20]
                for host in world.hosts.values():
                    host.kill()
                    await asyncio.sleep(1)
                    host.start()

    play(story, 1, 1)


def test_a_first_count_takes_a_large_batch_in_slices_while_its_jobs_change(monkeypatch):
    """Rule J10."""
    monkeypatch.setattr("millpond_broker.storage.job_records.SLICE_RECORDS", 3)

    async def story(world, client):
        async with TaskAdmin(client, "shop") as tasks:
            port, now_ms = tasks._port, tasks._port.now_ms()
            await send(tasks, ["waiting"])
            calls = [TaskCall(f"job-{each}", "mail", "default", NULL, now_ms, 10**8) for each in range(300)]
            await port.put([put_of(Status(call).ended("cancelled", now_ms), 0, now_ms) for call in calls])
            await asyncio.gather(tasks.counts(), *(tasks.retry(call.id) for call in calls[::30]))
            counts = await tasks.counts()
            assert (counts["cancelled"], counts["queued"]) == (290, 11)

    play(story, 1, 1)


def test_a_job_that_was_seen_as_failed_is_in_the_list():
    """Rule J10."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await send(tasks, ["job"])
            (taken,) = await client.receipts.receive(TOPIC, TOPIC, wait=5)
            rejecting = asyncio.ensure_future(
                client.receipts.settle([Outcome(receipt=taken.receipt, outcome="reject")])
            )
            while (await tasks._jobs.inspect("job", "default")).state != "failed":
                pass
            assert [job.id for job in await tasks.jobs(state="failed")] == ["job"]
            await rejecting

    play(story, 1, 3)
