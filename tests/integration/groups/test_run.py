"""`consumer.run` in real threads and processes. `tests/property/test_group_repairs.py` has its rules."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import pytest

from tests.support.waiting import WAIT_SECONDS, block_until

RECORDS = 50


@pytest.fixture
def trips(sync_client, millpond_topic):
    sync_client.admin.create_topic(millpond_topic, partitions=1)
    with sync_client.producer() as producer:
        producer.send_many(millpond_topic, [b"%d" % number for number in range(RECORDS)])
    return millpond_topic


def committed(client, group):
    return client.admin.describe_group(group).offsets[0].committed


@pytest.mark.everyday
@pytest.mark.parametrize("batch", [None, 20])
def test_a_running_sink_is_repaired(sync_client, trips, batch):
    stored = []

    def store(given):
        values = [record.value for record in (given if batch else [given])]
        stored.extend([1 // (value - 7) * 0 + value for value in values])

    with sync_client.consumer(trips, group=trips, value_deserializer=int, stop="end") as consumer:
        thread = threading.Thread(target=consumer.run, args=[store], kwargs={"batch": batch, "retries": [0]})
        thread.start()
        failure = block_until(lambda: sync_client.admin.describe_group(trips).offsets[0].failure)
        assert (failure.offset, failure.error_type) == (7, "ZeroDivisionError")
        sync_client.admin.skip_record(trips, trips, partition=0, offset=7)
        thread.join(WAIT_SECONDS)
        assert committed(sync_client, trips) == RECORDS
    assert stored == [*range(7), *range(8, RECORDS)]


async def test_asyncio_runs_a_plain_handler_in_one_other_thread_and_awaits_it_when_cancelled(client, trips):
    threads, loop = [], asyncio.get_running_loop()

    def store(record):
        threads.append(threading.get_ident())
        if record.offset == 9:
            loop.call_soon_threadsafe(running.cancel)
            block_until(running.cancelling)
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()

    async with client.consumer(trips, group=trips) as consumer:
        running = asyncio.create_task(consumer.run(store))
        await asyncio.wait([running])
    assert running.cancelled()
    assert (await client.admin.describe_group(trips)).offsets[0].committed == len(threads) == 10
    assert len(set(threads) - {threading.get_ident()}) == 1


def test_close_in_another_thread_commits_the_call_in_progress(sync_client, trips):
    stored = []

    def store(record):
        if record.offset == 9:
            closing.start()
            block_until(consumer._inner._is_run_stopping)
        stored.append(record.offset)

    consumer = sync_client.consumer(trips, group=trips)
    closing = threading.Thread(target=consumer.close)
    consumer.run(store)
    closing.join(WAIT_SECONDS)
    assert committed(sync_client, trips) == len(stored) == 10


def test_a_handler_that_closes_its_consumer_does_not_wait_for_itself(sync_client, trips):
    def store(_record):
        consumer.close()
        assert not consumer._inner._is_run_stopping()
        calls.append(1)

    calls, consumer = [], sync_client.consumer(trips, group=trips)
    consumer.run(store)
    assert (calls, committed(sync_client, trips)) == ([1], 0)


@pytest.mark.parametrize("turn_s", [0, WAIT_SECONDS])
def test_a_synchronous_run_awaits_a_turn_of_records_in_one_task(sync_client, trips, monkeypatch, turn_s):
    monkeypatch.setattr("millpond._transport.consumer.run.TURN_SECONDS", turn_s)
    stored, tasks, skipped = [], set(), []

    async def store(record):
        tasks.add(asyncio.current_task())
        await asyncio.sleep(0)
        stored.append(1 // (record.value - 7) * 0 + record.value)

    def skip(record, error):
        skipped.append((record.offset, type(error), threading.current_thread()))
        return "skip"

    with sync_client.consumer(trips, group=trips, value_deserializer=int, stop="end") as consumer:
        consumer.run(store, retries=0, on_error=skip)
    assert stored == [*range(7), *range(8, RECORDS)]
    assert skipped == [(7, ZeroDivisionError, threading.current_thread())]
    assert (len(tasks), committed(sync_client, trips)) == (2 if turn_s else RECORDS, RECORDS)


@pytest.mark.parametrize("caught", [(), asyncio.CancelledError], ids=["cancelled", "swallowed"])
def test_an_interrupt_ends_a_turn_and_its_record_is_not_committed(sync_client, trips, monkeypatch, caught):
    monkeypatch.setattr("millpond._transport.consumer.run.TURN_SECONDS", 2 * WAIT_SECONDS)
    begun = []

    async def store(record):
        begun.append(record.offset)
        if record.offset == 9:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            with suppress(caught):
                await asyncio.sleep(WAIT_SECONDS)

    earlier = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with sync_client.consumer(trips, group=trips) as consumer, pytest.raises(KeyboardInterrupt):
            consumer.run(store)
    finally:
        signal.signal(signal.SIGUSR1, earlier)
    assert (begun, committed(sync_client, trips)) == (list(range(10)), 9)


PROGRAM = """
import asyncio, os, signal, sys, time, millpond, millpond.sync
how, topic, last = sys.argv[1], sys.argv[2], int(sys.argv[3])

def store(record):
    if record.offset == last:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.5)

async def astore(record):
    if record.offset == last:
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(0.5)

async def main():
    async with millpond.connect() as client, client.consumer(topic, group=topic) as consumer:
        await consumer.run(astore if how == "async" else store)

if how.startswith("sync"):
    with millpond.sync.connect() as client, client.consumer(topic, group=topic) as consumer:
        consumer.run(store if how == "sync" else astore)
else:
    asyncio.run(main())
"""


@pytest.mark.parametrize("how", ["sync", "sync, async def", "async", "thread"])
@pytest.mark.parametrize("last", [9, RECORDS], ids=["in a call", "idle"])
def test_sigterm_ends_a_run_after_its_call(millpond_cluster, sync_client, trips, how, last):
    environment = {**os.environ, "MILLPOND_BOOTSTRAP": millpond_cluster.bootstrap}
    with subprocess.Popen([sys.executable, "-c", PROGRAM, how, trips, str(last)], env=environment) as process:
        if last == RECORDS:
            block_until(lambda: any(each.group == trips for each in sync_client.admin.list_groups()))
            block_until(
                lambda: [it.committed for it in sync_client.admin.describe_group(trips).offsets] == [last]
            )
            process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_SECONDS) == 0
    assert committed(sync_client, trips) == min(last + 1, RECORDS)
