"""Jobs that their owners accept with one commit, and many jobs of one order value, on simulated brokers."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.owner.ordering import _decode_link, decode_fifo
from millpond.errors import InvalidRequest, QueueFull, RecordTooLarge
from millpond.tasks import App, TaskAdmin
from millpond.tasks._rules.batches import enqueue_batch, plan
from millpond.wire.jobs import FIFO
from millpond_broker.jobs.lanes import Lanes
from tests.sim.cluster.script import leaders, play

QUEUE = "tasks.shop.queue-default"
STATE = "tasks.shop.state"


def call(tasks, job="", **fields):
    return TaskCall(
        job or tasks._port.new_id(), "mail", "default", NULL, tasks._port.now_ms(), 10**8, **fields
    )


async def enqueue_ordered(tasks, orders, name="", **fields):
    """Enqueue a batch with these order values, and return the ids of its jobs."""
    port = tasks._port
    calls = [call(tasks, order=order, **fields) for order in orders]
    planned = plan(calls, None, name=name, collects=False, token=port.new_id(), now_ms=port.now_ms())
    _, enqueued = await enqueue_batch(tasks._jobs, planned)
    return [job.id for job in enqueued]


async def jobs_in_fifo(client, order):
    async with client.consumer(STATE, start="beginning", stop="end") as consumer:
        keys = {record.key.decode(): record.value async for record in consumer}
    jobs, ticket = [], decode_fifo(keys[FIFO + order]).first
    while ticket:
        link = _decode_link(keys[f"ticket:{ticket}"])
        jobs.append(link.job)
        ticket = link.after
    return jobs


def count_requests(tasks):
    """Return a list that gets the number of commands in each request."""
    sizes, ask = [], tasks._port.ask
    tasks._port.ask = lambda commands: sizes.append(len(commands)) or ask(commands)
    return sizes


@pytest.mark.parametrize("name", ["", "named"])
def test_a_batch_joins_its_fifos_in_order_with_one_request(name):
    """Rule J21. Three values cannot all have the owner of the batch's jobs."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            sizes = count_requests(tasks)
            ids = await enqueue_ordered(tasks, "abc" * 50, name)
            assert sizes == [150]
            assert [await jobs_in_fifo(client, order) for order in "abc"] == [ids[at::3] for at in range(3)]

    play(story)


def test_jobs_with_different_owners_join_their_fifo_in_order():
    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            ids = [f"job-{number}" for number in range(30)]
            await tasks._jobs.enqueue_many([call(tasks, job, order="a") for job in ids], named=ids)
            assert await jobs_in_fifo(client, "a") == ids

    play(story)


@pytest.mark.parametrize("victim", [1, 2, 3])
def test_a_batch_keeps_its_order_if_a_broker_dies_while_its_jobs_join(victim):
    async def story(world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await tasks._jobs.enqueue(call(tasks), is_named=True)
            assert victim in leaders(world, STATE)
            enqueueing = asyncio.ensure_future(enqueue_ordered(tasks, "abc" * 100, "named"))
            while (await tasks._port.get([FIFO + "a", FIFO + "b", FIFO + "c"])).count((None, 0)) == 3:
                pass
            assert not enqueueing.done()
            world.hosts[victim].kill()
            ids = await enqueueing
            assert [await jobs_in_fifo(client, order) for order in "abc"] == [ids[at::3] for at in range(3)]

    play(story)


def test_a_job_is_accepted_with_its_record_unless_its_queue_has_a_depth(monkeypatch):
    """Rule J3."""

    async def full(_lanes, _request):
        raise QueueFull(topic=QUEUE, group=QUEUE, depth=1, room=0)

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await tasks._jobs.send([call(tasks)])
            with monkeypatch.context() as patches:
                patches.setattr(Lanes, "_append", full)
                assert await tasks._jobs.enqueue(call(tasks, "first"), is_named=True) == ("first", True)
                assert [(job.id, job.state) for job in await tasks.jobs(limit=1)] == [("first", "queued")]
                await client.admin.alter_queue(QUEUE, QUEUE, depth=100)
                await asyncio.sleep(1)
                with pytest.raises(QueueFull):
                    await tasks._jobs.enqueue(call(tasks, "second"), is_named=True)
            await asyncio.sleep(5)
            assert (await tasks._jobs.read("first")).has_message
            assert await tasks._jobs.read("second") is None

    play(story)


@pytest.mark.parametrize("delay_s", [0, 0.002, 0.01, 0.5])
def test_a_job_is_found_once_and_guards_its_queue_as_soon_as_it_is_accepted(monkeypatch, delay_s):
    """Rules J3, J10 and J20."""
    append = Lanes._append

    async def append_later(lanes, requests):
        await asyncio.sleep(delay_s)
        return await append(lanes, requests)

    monkeypatch.setattr(Lanes, "_append", append_later)

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await tasks._jobs.enqueue(call(tasks, "a"), is_named=True)
            with pytest.raises(InvalidRequest):
                await client.admin.delete_topic(QUEUE)
            await tasks._jobs.enqueue(call(tasks, "b"), is_named=True)
            assert (await tasks.counts())["queued"] == 2
            await tasks._jobs.enqueue(call(tasks, "c"), is_named=True)
            assert [job.id for job in await tasks.jobs()] == ["c", "b", "a"]
            await tasks._jobs.enqueue(call(tasks, "d"), is_named=True)
            found, cursor = [], None
            while not found or cursor:
                step = await tasks.scan(state="queued", after=cursor)
                found += [job.info.id for job in step.items if job]
                cursor = step.rest(len(step.items))
            assert sorted(found) == list("abcd")

    play(story)


@pytest.mark.parametrize("priority", ["normal", "high"])
def test_a_job_that_is_too_large_for_its_queue_is_rejected(priority):
    """Rule J3. No message could ever be produced for it."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await tasks._jobs.send([call(tasks, priority=priority)])
            await client.admin.alter_topic(QUEUE, config={"record_bytes_max": 2000})
            await asyncio.sleep(1)
            large = replace(call(tasks, "large", priority=priority), arguments=Raw(b'"%b"' % (b"x" * 5000)))
            with pytest.raises(RecordTooLarge):
                await tasks._jobs.enqueue(large, is_named=True)
            assert await tasks._jobs.read("large") is None
            assert (await tasks._jobs.enqueue(call(tasks, "small", priority=priority), is_named=True)).is_new

    play(story)


@pytest.fixture
def slow_messages(monkeypatch):
    """Lets each message of an owner take a second to reach its queue."""
    append = Lanes._append

    async def append_later(lanes, requests):
        await asyncio.sleep(1)
        return await append(lanes, requests)

    monkeypatch.setattr(Lanes, "_append", append_later)


@pytest.mark.usefixtures("slow_messages")
def test_a_purge_drops_a_job_that_was_just_accepted():
    """Rule J3."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            await tasks._jobs.enqueue(call(tasks, "a"), is_named=True)
            assert await client.admin.purge(QUEUE, QUEUE) == 1

    play(story)


@pytest.mark.usefixtures("slow_messages")
def test_a_burst_worker_stays_for_a_job_that_was_just_accepted():
    """Rule J3."""

    async def story(_world, client):
        async with TaskAdmin(client, "shop") as tasks:
            worker = App("shop").running(burst=True)
            worker._lane_workers["default"] = None
            await tasks._jobs.enqueue(call(tasks, "a"), is_named=True)
            stopping = asyncio.ensure_future(worker._stop_when_empty(tasks._port, SimpleNamespace(handled=0)))
            await asyncio.sleep(10)
            assert not stopping.done()
            await tasks._jobs.cancel("a", "default")
            await stopping

    play(story)
