"""Workers whose handlers take too long, and how workers end."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
import time
from collections import Counter

import pytest

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.waiting import until

pytestmark = pytest.mark.pythons


WAIT_SECONDS = 60


async def filled(client: Client, topic: str, messages: int) -> None:
    await client.admin.create_topic(topic, partitions=1, exist_ok=True)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"%d" % number for number in range(messages)])


async def left(client: Client, topic: str, messages: int) -> list[tuple[bytes, int]]:
    """So many messages that another worker gets, with their attempts."""
    found = []
    async with client.worker(topic, group="g") as worker:
        while len(found) < messages:
            found += await worker.poll(timeout=WAIT_SECONDS)
        for message in found:
            message.ack()
    return sorted((message.value, message.attempt) for message in found)


async def test_a_handler_that_takes_too_long_is_cancelled_and_has_failed(client: Client, millpond_topic: str):
    await filled(client, millpond_topic, 2)
    seen, cancelled = [], []

    async def handle(message) -> None:
        seen.append((message.value, message.attempt))
        try:
            await asyncio.sleep(WAIT_SECONDS if message.attempt == 1 else 0)
        except asyncio.CancelledError:
            cancelled.append(message.value)
            raise

    async with client.worker(millpond_topic, group="g", time_limit=0.1, retries=[0.01]) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: len(seen) == 4)
        await worker.close()
        await running
    assert sorted(seen) == [(b"0", 1), (b"0", 2), (b"1", 1), (b"1", 2)]
    assert sorted(cancelled) == [b"0", b"1"]


async def test_a_thread_that_takes_too_long_loses_its_message_and_is_named(
    client: Client, millpond_topic: str, caplog
):
    await filled(client, millpond_topic, 1)
    go_on, attempts = threading.Event(), []

    def handle(message) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            go_on.wait(WAIT_SECONDS)

    options = {"group": "g", "time_limit": 0.1, "retries": [0.01], "concurrency": 2}
    async with client.worker(millpond_topic, **options) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: attempts == [1, 2])
        assert worker.troubles() == [f"thread millpond-worker-1 is still at message {millpond_topic}-0-0"]
        closing = asyncio.create_task(worker.close())
        await asyncio.sleep(0)
        go_on.set()
        await closing
        await running
    assert (
        f"thread millpond-worker-1 has been at message {millpond_topic}-0-0 for more than 0.1 s"
        in caplog.text
    )


def until_told(caplog) -> None:
    """Block the event loop until that is named. When the machine stands still meanwhile, it counts anew."""
    began = awake()
    while "blocked" not in caplog.text and awake() - began < 30:
        time.sleep(0.1)


async def test_a_handler_that_blocks_the_event_loop_is_named_and_keeps_its_messages(
    client: Client, millpond_topic: str, caplog
):
    await filled(client, millpond_topic, 3)
    done = Counter()

    async def handle(message) -> None:
        if message.value == b"0":
            until_told(caplog)
        done[message.value, message.attempt] += 1

    async with client.worker(millpond_topic, group="g", concurrency=3) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: len(done) == 3)
        await worker.close()
        await running
    assert done == {(b"%d" % number, 1): 1 for number in range(3)}
    assert "blocked" in caplog.text
    assert f"{handle.__qualname__} ({__file__}, line " in caplog.text
    assert "does not answer" not in caplog.text


@pytest.mark.parametrize("end", ["cancel", "close"])
async def test_handlers_at_work_have_their_grace_and_then_give_their_messages_back(
    client: Client, millpond_topic: str, end: str
):
    await filled(client, millpond_topic, 4)
    begun, stopping = [], asyncio.Event()

    async def handle(message) -> None:
        begun.append(message.value)
        await stopping.wait()
        await asyncio.sleep(0.3 if message.value == b"0" else WAIT_SECONDS)

    async with client.worker(millpond_topic, group="g", concurrency=2) as worker:
        running = asyncio.create_task(worker.run(handle, grace=1.0))
        await until(lambda: len(begun) == 2)
        stopping.set()
        if end == "cancel":
            running.cancel()
        else:
            await worker.close()
        await asyncio.wait([running])
        assert running.cancelled() == (end == "cancel")
    assert begun == [b"0", b"1"]
    assert await left(client, millpond_topic, 3) == [(b"1", 1), (b"2", 1), (b"3", 1)]


async def test_a_thread_that_does_not_end_in_time_gives_its_message_back(
    client: Client, millpond_topic: str, caplog
):
    await filled(client, millpond_topic, 2)
    go_on, begun = threading.Event(), []

    def handle(message) -> None:
        begun.append(message.value)
        go_on.wait(WAIT_SECONDS)

    async with client.worker(millpond_topic, group="g") as worker:
        running = asyncio.create_task(worker.run(handle, grace=0.2))
        await until(lambda: begun)
        await worker.close()
        await running
    assert f"thread millpond-worker-1 is still at message {millpond_topic}-0-0" in caplog.text
    assert await left(client, millpond_topic, 2) == [(b"0", 1), (b"1", 1)]
    go_on.set()


async def test_a_handler_can_close_its_worker(client: Client, millpond_topic: str):
    await filled(client, millpond_topic, 3)
    async with client.worker(millpond_topic, group="g") as worker:

        async def handle(message) -> None:
            if message.value == b"1":
                await worker.close()

        await asyncio.wait_for(worker.run(handle), WAIT_SECONDS)
        assert worker.finished
    assert await left(client, millpond_topic, 1) == [(b"2", 1)]


async def test_what_a_handler_waits_for_may_be_cancelled(client: Client, millpond_topic: str):
    """That is a failure of the message, and the worker goes on."""
    await filled(client, millpond_topic, 2)
    attempts = []

    async def handle(message) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            raise asyncio.CancelledError

    async with client.worker(millpond_topic, group="g", retries=[0.01]) as worker:
        running = asyncio.create_task(worker.run(handle))
        await until(lambda: len(attempts) == 4)
        await worker.close()
        await running
    assert sorted(attempts) == [1, 1, 2, 2]


PROGRAM = """
import asyncio, sys, time
import millpond, millpond.sync

topic = sys.argv[2]

def handle(message):
    print("begun", flush=True)
    time.sleep(0.5)
    print("done", flush=True)

async def main():
    async with millpond.connect(sys.argv[1]) as client, client.worker(topic, group="g") as worker:
        await worker.run(handle)
        print("ended", flush=True)

if sys.argv[3] == "sync":
    with millpond.sync.connect(sys.argv[1]) as client, client.worker(topic, group="g") as worker:
        worker.run(handle)
        print("ended", flush=True)
else:
    asyncio.run(main())
"""


@pytest.mark.parametrize("surface", ["async", "sync"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_lets_handlers_finish(
    client: Client, millpond_cluster: LocalCluster, millpond_topic: str, surface: str, number: signal.Signals
):
    await filled(client, millpond_topic, 2)
    words = [sys.executable, "-c", PROGRAM, millpond_cluster.bootstrap, millpond_topic, surface]
    program = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert await program.stdout.readline() == b"begun\n"
    program.send_signal(number)
    output, errors = await asyncio.wait_for(program.communicate(), WAIT_SECONDS)
    if number is signal.SIGTERM:
        assert (program.returncode, output) == (0, b"done\nended\n"), errors
    else:
        assert output == b"done\n"
        assert b"KeyboardInterrupt" in errors
    assert await left(client, millpond_topic, 1) == [(b"1", 1)]


async def test_a_thread_past_its_time_limit_keeps_its_key_until_it_returns(client, name):
    await client.admin.create_topic(name, partitions=1)
    stored, may_return = [], threading.Event()

    def store(message):
        if (message.value, message.attempt) == (b"active", 1):
            may_return.wait(60)
        stored.append(message.value)

    async with client.producer() as producer:
        await producer.send_many(name, [b"active", b"closed", b"other"], keys=[b"acme", b"acme", b"zenith"])
    options = {"order": "key", "concurrency": 1, "time_limit": 0.2, "retries": [0.01], "stop": "end"}
    async with client.worker(name, group=name, **options) as worker:
        running = asyncio.create_task(worker.run(store))
        await until(lambda: b"other" in stored)
        may_return.set()
        await running
    assert stored == [b"other", b"active", b"active", b"closed"]
