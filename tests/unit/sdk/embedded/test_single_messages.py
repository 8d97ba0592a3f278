"""Finding, cancelling and redriving one message of an embedded queue, and its limits."""

from __future__ import annotations

import asyncio
from functools import wraps

import pytest

from millpond import embedded
from millpond.errors import InvalidConfig
from tests.integration.queues.tenants import Tenants
from tests.support.waiting import block_until, until


def on_its_own_loop(test):
    """Run a test on a loop that is closed before the check for descriptors that are left open."""
    return wraps(test)(lambda tmp_path: asyncio.run(test(tmp_path)))


def take(worker):
    return block_until(lambda: worker.poll(1))[0]


def cancel(queue, key, wait=60):
    result = queue.cancel_message("mailer", key=key, wait=wait)
    return result.state, result.may_have_run


def test_a_message_is_found_in_each_state_and_a_redrive_outlasts_the_process(tmp_path):
    path = tmp_path / "queue"
    with embedded.open(path) as queue, embedded.producer(path) as other:
        assert queue.find_message("mailer", key=b"job") is None
        other.produce(b"job", b"v", priority="low")
        assert queue.find_message("mailer", key=b"job").state == "ready"
        with queue.worker("mailer") as worker:
            message = take(worker)
            assert queue.find_message("mailer", key=b"job").has_begun
            message.reject("no address").result()
            found = queue.find_message("mailer", key=b"job")
            assert (found.state, found.id, found.reason) == ("dead", message.id, "no address")
            assert [each.id for each in block_until(lambda: queue.peek("mailer", state="dead"))] == [
                message.id
            ]
            assert queue.peek("others", state="dead") == []
        assert [queue.redrive("mailer", keys=[b"job"]) for _ in range(2)] == [1, 0]
    with embedded.open(path) as queue:
        assert (queue.describe("mailer").ready, queue.describe("mailer").dead) == (1, 0)
        with queue.worker("mailer") as worker:
            again = take(worker)
            assert (again.id, again.is_redriven, again.may_have_run) == (message.id, True, True)
            again.nack(delay=3600, reason="refused").result()
            assert [each.reason for each in queue.peek("mailer", state="waiting")] == ["refused"]
            assert cancel(queue, b"job") == ("cancelled", True)
        assert queue.find_message("mailer", key=b"job").state == "settled"


def test_a_message_is_cancelled_before_any_worker_while_prefetched_and_in_work(tmp_path):
    with embedded.open(tmp_path / "queue", partitions=1) as queue:
        queue.produce_many([(key, b"v") for key in (b"a", b"b", b"c", b"d")])
        assert cancel(queue, b"a") == ("cancelled", False)
        with queue.worker("mailer", concurrency=3) as worker:
            message = take(worker)
            assert (message.key, message.may_have_run) == (b"b", False)
            assert cancel(queue, b"c") == ("cancelled", False)
            assert cancel(queue, b"b", wait=0) == ("running", True)
            block_until(lambda: message.is_cancelled)
            message.reject("stopped").result()
            take(worker).ack().result()
            assert cancel(queue, b"d") == ("settled", True)
        assert list(queue.dead_letters()) == []


@on_its_own_loop
async def test_a_coroutine_is_cancelled(tmp_path):
    begun = asyncio.Event()

    async def handle(_message):
        begun.set()
        await asyncio.Event().wait()

    with embedded.open(tmp_path / "queue") as queue:
        queue.produce(b"a", b"v")
        with queue.worker("mailer") as worker:
            running = asyncio.create_task(worker.run_async(handle))
            await begun.wait()
            assert cancel(queue, b"a", wait=0) == ("running", True)
            await until(lambda: queue.find_message("mailer", key=b"a").state == "settled")
        await running


@on_its_own_loop
async def test_a_limit_holds_across_partitions_and_priorities(tmp_path):
    tenants = Tenants()
    with embedded.open(tmp_path / "queue") as queue:
        for number in range(12):
            queue.produce(None, b"big", priority=("high", "normal")[number % 2])
        queue.produce(None, b"small")
        with queue.worker("mailer", concurrency=16) as worker:
            running = asyncio.create_task(worker.run_async(tenants))
            await until(lambda: tenants.done and tenants.running[b"big"] == 2)
            tenants.go.set()
            await until(lambda: len(tenants.done) == 13)
        await running
    assert (tenants.most[b"big"], tenants.done[0]) == (2, (b"small", 1))


def test_a_rate_is_for_the_whole_group(tmp_path):
    with embedded.open(tmp_path / "queue", partitions=1) as queue:
        with pytest.raises(InvalidConfig, match="rate"):
            queue.worker("mailer", rate=0)
        queue.produce_many([(None, b"v")] * 5)
        with queue.worker("mailer", 5, rate=0.0001) as one, queue.worker("mailer", 5, rate=0.0001) as other:
            block_until(lambda: queue.describe("mailer").leased)
            assert len(one.poll(timeout=0) + other.poll(timeout=0)) <= 1
            assert queue.describe("mailer").ready >= 4
