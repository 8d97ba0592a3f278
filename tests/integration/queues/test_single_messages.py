"""Finding and changing one message of a queue by its key, on a real broker."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest

import millpond
from millpond.errors import UnknownTopic
from millpond_broker.queues.dead_letters import DeadLetters
from tests.integration.handlers import runner_functions
from tests.integration.handlers.processes import is_alive
from tests.support.served_broker import serving
from tests.support.waiting import until


async def send(client, name, *keys, **options):
    async with client.producer() as producer:
        for key in keys:
            await producer.send(name, b"for " + key, key=key, **options)


async def take(worker):
    (message,) = await until(lambda: worker.poll(1))
    return message


async def test_a_message_is_found_in_each_of_its_states(client, name):
    find = partial(client.admin.find_message, name, name, key=b"job")
    await client.admin.create_topic(name, partitions=3)
    assert await find() is None
    await send(client, name, b"job", priority="low", headers={"kind": b"mail"})
    found = await find()
    assert (found.state, found.record.value, found.record.headers["kind"]) == ("ready", b"for job", b"mail")
    assert await client.admin.list_queues(name) == [], "asking creates no queue"
    async with client.worker(name, group=name) as worker:
        message = await take(worker)
        found = await find()
        assert (found.state, found.id, found.has_begun) == ("leased", message.id, True)
        assert found.worker == (await client.admin.describe_queue(name, name)).members[0].id
        await message.nack(delay=0, reason="first")
        await (await take(worker)).reject("no address")
        found = await find()
        assert (found.state, found.id, found.attempts, found.reason) == ("dead", message.id, 2, "no address")
        assert await client.admin.redrive(name, name, keys=[b"job"]) == 1
        assert (await find()).state in ("ready", "leased")
        assert await client.admin.redrive(name, name, keys=[b"job"]) == 0
        again = await take(worker)
        assert (again.id, again.is_redriven, message.is_redriven) == (message.id, True, False)
        await again.ack()
        assert (await find()).state == "settled"
        await send(client, name, b"job")
        await (await take(worker)).nack(delay=3600, reason="refused")
        found = await find()
        assert (found.state, found.attempts, found.reason) == ("waiting", 1, "refused")
        assert found.due > found.record.timestamp + 3_000_000


async def test_a_message_of_an_aborted_transaction_is_not_found(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer(transactional_id=name) as producer:
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block has to write first
            async with producer.transaction():
                await producer.send(name, b"v", key=b"job")
                raise ZeroDivisionError

    async def is_gone():
        return await client.admin.find_message(name, name, key=b"job") is None

    await until(is_gone)


async def test_wrong_questions_are_refused(client, name):
    with pytest.raises(UnknownTopic):
        await client.admin.find_message(name, name, key=b"job")
    with pytest.raises(TypeError, match="key must be bytes"):
        await client.admin.find_message(name, name, key="job")


# --- cancelling ----------------------------------------------------------------------------------------


async def cancel(client, name, key, wait=60):
    result = await client.admin.cancel_message(name, name, key=key, wait=wait, timeout=90)
    return result and (result.state, result.may_have_run)


async def is_in_state(client, name, key, state):
    return (await client.admin.find_message(name, name, key=key)).state == state


async def test_a_coroutine_is_cancelled_and_the_worker_goes_on(client, name, caplog):
    seen = []

    async def handle(message):
        seen.append(message.key)
        try:
            await asyncio.Event().wait() if message.key == b"a" else None
        finally:
            seen.append(message.is_cancelled)

    await client.admin.create_topic(name, partitions=1)
    await send(client, name, b"a", b"b")
    async with client.worker(name, group=name, retries=0) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: seen)
        assert await cancel(client, name, b"a") == ("cancelled", True)
        await until(lambda: len(seen) == 4)
    await running
    assert seen == [b"a", True, b"b", False]
    assert await is_in_state(client, name, b"a", "settled")
    assert "has failed" not in caplog.text


async def test_a_thread_sees_a_flag_and_its_failure_then_makes_no_dead_letter(client, name):
    held, go = [], threading.Event()

    def handle(message):
        held.append(message)
        go.wait(90)
        raise ValueError("stopped half-way")

    await client.admin.create_topic(name, partitions=1)
    await send(client, name, b"a")
    async with client.worker(name, group=name, retries=0) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: held)
        assert await cancel(client, name, b"a", wait=0) == ("running", True)
        assert (await client.admin.find_message(name, name, key=b"a")).is_cancelled
        await until(lambda: held[0].is_cancelled)
        go.set()
        await until(partial(is_in_state, client, name, b"a", "settled"))
    await running


async def test_a_process_is_killed(client, name, tmp_path):
    path = tmp_path / "pid"
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send(name, bytes(path), key=b"a")
    async with client.worker(name, group=name) as worker:
        running = asyncio.create_task(worker.run(runner_functions.hang, run_in="process"))
        pid = int(await until(lambda: path.exists() and path.read_text()))
        assert await cancel(client, name, b"a") == ("cancelled", True)
        assert not is_alive(pid)
    await running


async def test_a_shared_process_is_killed_only_when_its_other_message_is_done(client, name, tmp_path):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(name, [bytes(tmp_path)] * 2, keys=[b"a", b"b"])
    async with client.worker(name, group=name, concurrency=2) as worker:
        running = asyncio.create_task(
            worker.run(runner_functions.wait_for_file, run_in="process", processes=1)
        )
        await until(lambda: len(list(tmp_path.glob("*.begun"))) == 2)
        assert await cancel(client, name, b"a", wait=0) == ("running", True)
        await until((tmp_path / "a.told").exists)
        (tmp_path / "b.go").touch()
        for key in (b"a", b"b"):
            await until(partial(is_in_state, client, name, key, "settled"))
        (pid,) = (tmp_path / "b.begun").read_text().split()
        assert not is_alive(int(pid))
    await running


# --- scheduled messages --------------------------------------------------------------------------------


async def test_a_scheduled_message_is_always_found_in_one_place_or_the_other(client, name):
    admin = client.admin
    await admin.create_topic(name, partitions=1)
    assert await admin.find_scheduled(name, "job") is None
    async with client.producer() as producer:
        await producer.schedule(name, b"later", delay=3600, id="job", key=b"job", headers={"kind": b"mail"})
        found = await admin.find_scheduled(name, "job")
        assert (found.key, found.value, found.headers) == (b"job", b"later", {"kind": b"mail"})
        assert await admin.list_scheduled(name, values=True) == [found]
        assert (await admin.list_scheduled(name))[0].value is None
        await producer.schedule(name, b"now", delay=0.05, id="job", key=b"job")

    async def has_left():
        return await admin.find_scheduled(name, "job") is None

    await until(has_left)
    assert (await admin.find_message(name, name, key=b"job")).record.value == b"now"


async def test_each_run_of_a_schedule_says_when_it_was_due(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer, client.worker(name, group=name) as worker:
        first = await producer.schedule(name, b"tick", every=1, id="tick")
        assert int((await take(worker)).headers["millpond-due"]) == first.at.timestamp() * 1000
        await producer.cancel(name, "tick")


async def test_a_letter_that_is_redriven_before_its_message_is_settled_is_not_dead(tmp_path, monkeypatch):
    produce, produced = DeadLetters.produce, asyncio.Event()

    async def never_answered(*arguments):
        await produce(*arguments)
        produced.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(DeadLetters, "produce", never_answered)
    async with serving(tmp_path / "data") as served, millpond.connect(served.address) as client:
        await client.admin.create_topic("jobs", partitions=1)
        await send(client, "jobs", b"job")
        async with client.worker("jobs", group="g") as worker:
            await (await take(worker)).reject("no")
        await until(produced.is_set)
        assert await client.admin.redrive("jobs", "g") == 1
        assert (await client.admin.find_message("jobs", "g", key=b"job")).state == "ready"
