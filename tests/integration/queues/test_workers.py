"""Workers of a work queue on a real broker."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import uuid
from collections import Counter

import pytest

from millpond.client import Client
from millpond.errors import InvalidConfig, InvalidGroupName, UnknownTopic
from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.pythons


WAIT_SECONDS = 60


async def filled(client: Client, messages: int, partitions: int = 3) -> str:
    topic = f"jobs-{uuid.uuid4().hex[:12]}"
    await client.admin.create_topic(topic, partitions=partitions)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"%d" % number for number in range(messages)])
    return topic


@pytest.mark.everyday
async def test_workers_share_all_messages_and_failed_ones_come_again(client: Client):
    topic = await filled(client, 300)
    done, attempts = Counter(), Counter()

    async def handle(message) -> None:
        attempts[message.id] += 1
        assert message.attempt == attempts[message.id]
        if message.value.endswith(b"7") and message.attempt < 3:
            raise ValueError("not yet")
        await asyncio.sleep(0.001)
        done[message.value] += 1

    workers = [await client.worker(topic, group="g", concurrency=4, retries=[0.01, 0.01]) for _ in range(3)]
    running = [asyncio.create_task(worker.run(handle)) for worker in workers]
    await until(lambda: len(done) == 300)
    for worker in workers:
        await worker.close()
    await asyncio.gather(*running)
    assert set(done.values()) == {1}
    assert sum(attempts.values()) == 300 + 2 * 30
    async with client.worker(topic, group="g") as worker:
        assert await worker.poll(timeout=0.3) == []


async def test_a_plain_function_runs_in_a_thread_and_each_group_gets_everything(client: Client):
    topic = await filled(client, 20, partitions=1)
    for group in ("emails", "invoices"):
        done = []
        async with client.worker(topic, group=group, concurrency=2) as worker:
            running = asyncio.create_task(worker.run(done.append))
            await until(lambda done=done: len(done) == 20)
            await worker.close()
            await running


async def test_messages_in_ones_own_hands(client: Client):
    topic = await filled(client, 2, partitions=1)
    async with client.worker(topic, group="g") as worker:
        async for message in worker:
            async with message:
                assert message.value == b"0"
            break
        await message.ack()  # it is done already, and that is durable now
    async with client.worker(topic, group="g", retries=[0.0]) as worker:
        (message,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
        assert message.value == b"1"
        await message.release()
        (again,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
        assert (again.value, again.attempt) == (b"1", 1)
        await again.nack(reason="no")
        (again,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
        assert (again.value, again.attempt) == (b"1", 2)


async def test_messages_that_cannot_be_handled_are_dead_letters_with_their_reasons(client: Client):
    topic = await filled(client, 12, partitions=2)

    async def handle(message) -> None:
        if message.value in (b"3", b"7"):
            raise ValueError("no such customer")
        if message.value == b"5":
            message.reject("no address")

    async with client.worker(topic, group="g", concurrency=3, retries=[0.01]) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: f"{topic}.dlq" in client.connection.view.topics)
        found = {}
        async with client.consumer(f"{topic}.dlq") as letters:
            while len(found) < 3:
                letter = await anext(letters)
                assert letter.value not in found
                found[letter.value] = {name: value.decode() for name, value in letter.headers.items()}
        await worker.close()
        await running
    assert {value: facts["millpond-dead-reason"] for value, facts in found.items()} == {
        b"3": "ValueError: no such customer",
        b"7": "ValueError: no such customer",
        b"5": "no address",
    }
    assert found[b"3"]["millpond-dead-attempts"] == "2"
    assert (found[b"3"]["millpond-dead-topic"], found[b"3"]["millpond-dead-group"]) == (topic, "g")


async def test_a_handler_in_a_thread_can_settle_its_message_itself(client: Client):
    topic = await filled(client, 4, partitions=1)
    seen = []

    def handle(message) -> None:
        seen.append(message.value)
        message.ack().result(timeout=WAIT_SECONDS)
        raise ValueError("after the fact")

    async with client.worker(topic, group="g", concurrency=2) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: len(seen) == 4)
        await worker.close()
        await running
    assert sorted(seen) == [b"0", b"1", b"2", b"3"]


def test_workers_without_asyncio(millpond_cluster: LocalCluster, millpond_topic: str):
    with millpond_cluster.sync_client() as client:
        client.admin.create_topic(millpond_topic, partitions=2)
        with client.producer() as producer:
            producer.send_many(millpond_topic, [b"%d" % number for number in range(10)])
        found = []
        with client.worker(millpond_topic, group="g") as worker:
            for message in worker:
                with message:
                    found.append(message.value)
                if len(found) == 5:
                    break
            found += [message.value for message in _polled(worker, 5)]
            handled = []
            running = threading.Thread(target=worker.run, args=(handled.append,))
            running.start()
            client.producer().send(millpond_topic, b"last")
            block_until(lambda: handled)
            worker.close()
            running.join(WAIT_SECONDS)
        assert sorted(found) == [b"%d" % number for number in range(10)]
        assert [message.value for message in handled] == [b"last"]


def _polled(worker, count):
    found = []
    while len(found) < count:
        found += worker.poll(timeout=WAIT_SECONDS)
    for message in found:
        message.ack().result(WAIT_SECONDS)
    return found


async def test_leaving_a_worker_does_not_wait_for_what_it_never_began(client: Client):
    topic = await filled(client, 2000, partitions=1)
    async with asyncio.timeout(WAIT_SECONDS):
        async with client.worker(topic, group="g", concurrency=5) as worker:
            seen = 0
            async for message in worker:
                async with message:
                    seen += 1
                if seen == 40:
                    unsettled = await anext(worker)
                    break
            began = awake()
        assert awake() - began < 5, "it takes ten seconds to give up waiting for an outcome"
        async with client.worker(topic, group="g") as worker:
            while unsettled.offset not in {message.offset for message in await worker.poll(5000)}:
                pass


async def test_closing_a_worker_twice_waits_for_the_first(client: Client):
    topic = await filled(client, 5, partitions=1)
    done = []

    begun = asyncio.Event()

    async def handle(message) -> None:
        begun.set()
        await asyncio.sleep(0.2)
        done.append(message.value)

    async with client.worker(topic, group="g", concurrency=5) as worker:
        running = asyncio.create_task(worker.run(handle))
        await begun.wait()
        closing = asyncio.create_task(worker.close())
        await running
    assert closing.done()
    assert done


async def test_bad_options_are_refused(client: Client):
    with pytest.raises(InvalidGroupName):
        client.worker("t", group="")
    for options in (
        {"concurrency": 0},
        {"retries": [-1.0]},
        {"order": "keys"},
        {"time_limit": 0},
        {"rate": -1.0},
        {"start": "now"},
        {"stop": "now"},
        {"priorities": "urgent"},
        {"priorities": {"high": 0}},
        {"priorities": []},
    ):
        with pytest.raises(InvalidConfig):
            client.worker("t", group="g", **options)
    with pytest.raises(InvalidConfig):
        client.worker(group="g")
    with pytest.raises(UnknownTopic):
        await client.worker("no-such-topic", group="g")


async def test_a_killed_process_has_failed_with_what_it_worked_on(
    client: Client, millpond_cluster: LocalCluster
):
    """Several at once: to the broker, the end of a killed process may look like that of one that is done."""
    topic = await filled(client, 5)
    program = f"""
import millpond.sync, time
def handle(message):
    print(message.attempt, flush=True)
    time.sleep(60)
with millpond.sync.connect({millpond_cluster.bootstrap!r}) as client:
    client.worker({topic!r}, group="g").run(handle)"""
    command = (sys.executable, "-c", program)
    processes = [await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE) for _ in range(5)]
    for process in processes:
        assert await process.stdout.readline() == b"1\n"
        process.kill()
        await process.wait()
    async with client.worker(topic, group="g", concurrency=5, retries=[0.01] * 3) as worker:
        attempts = []
        while len(attempts) < 5:
            for message in await worker.poll(timeout=WAIT_SECONDS):
                attempts.append(message.attempt)
                message.ack()
        assert attempts == [2] * 5


async def test_run_opens_a_worker_and_tells_why_handlers_fail(client: Client, caplog):
    """Each failure is logged once in a while, with its traceback."""
    topic = await filled(client, 20)

    async def handle(message) -> None:
        if message.attempt == 1:
            raise ValueError("no address")

    worker = client.worker(topic, group="g", retries=[0.01])
    running = asyncio.create_task(worker.run(handle))
    await until(lambda: "has failed" in caplog.text)
    async with client.consumer(topic) as consumer:  # a queue does not mind other readers
        assert len(await consumer.poll(20, timeout=60)) > 0
    await worker.close()
    await running
    (record,) = [record for record in caplog.records if "has failed" in record.message]
    assert record.exc_info is not None
    assert "no address" in str(record.exc_info[1])
