"""The pool of processes, and what only a worker of a cluster has."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import warnings
from contextlib import suppress
from pathlib import Path

import pytest

from millpond.errors import RequestFailed, TransactionAborted
from millpond.receipts import Received
from tests.integration.handlers import misbehaving
from tests.integration.handlers.conftest import Place
from tests.support.awake import awake
from tests.support.waiting import block_until, until

POOL = {"run_in": "process"}


def test_a_process_is_replaced_after_so_many_jobs_and_none_is_left_behind(place: Place) -> None:
    for _ in range(5):
        place.send("good")
    with place.running(misbehaving.plain, POOL | {"max_jobs": 2}):
        block_until(lambda: len(place.done()) == 5)
    processes = [process for _, process in place.notes("done").values()]
    assert [processes.count(each) for each in dict.fromkeys(processes)] == [2, 2, 1]
    assert not any(Path(f"/proc/{each}").exists() for each in processes)


def test_a_process_is_replaced_once_it_has_grown(place: Place) -> None:
    with place.running(misbehaving.grows, POOL | {"max_memory": 200 << 20}):
        for size in (0, 200 << 20, 0):
            job = place.send("good", bytes=size)
            block_until(lambda job=job: job in place.done())
    first, second, third = (process for _, process in place.done().values())
    assert first == second != third


def test_a_crash_costs_its_job_one_attempt_and_the_others_of_its_process_none(place: Place) -> None:
    others = [place.send("meet", count=3) for _ in range(2)]  # they end only when they are run again
    with place.running(misbehaving.plain, POOL | {"processes": 1}, concurrency=3, time_limit=60):
        block_until(lambda: len(place.notes("here")) == 2)
        crash = place.send("crash")
        block_until(lambda: place.dead() and place.done().keys() == {*others})
    assert place.dead().keys() == {crash}


@pytest.mark.proofs
def test_a_job_that_crashes_after_its_time_limit_costs_the_other_of_its_process_nothing(
    place: Place, tmp_path: Path
) -> None:
    late = place.send("late")
    with place.running(misbehaving.crashes_late, POOL | {"processes": 1}, concurrency=2, time_limit=6):
        block_until(lambda: place.notes("late"))
        half_way = awake() + 3  # so that the time of the other is not over at the crash
        block_until(lambda: awake() > half_way)
        good = place.send("good")
        block_until(place.dead)
        misbehaving.note({"id": late, "notes": tmp_path / "notes"}, "crash now")
        block_until(lambda: good in place.done().keys() | place.dead().keys())
    assert place.dead().keys() == {late}


def test_a_handler_in_a_process_has_the_whole_message_and_can_wait_for_its_outcome(place: Place) -> None:
    job = place.send("good")
    with place.running(misbehaving.waits_for_its_outcome, POOL):
        block_until(lambda: place.notes("durable"))
    message_id, is_last, headers = place.notes("durable")[job]
    assert (message_id.endswith("-0-0"), is_last, headers) == (True, True, [])


PROGRAM = """
import os, sys
from millpond import embedded

def handle(message):
    print(message.value.decode(), sys.argv[1], flush=True)
    os.kill(os.getppid(), 15)

def main():
    with embedded.open(f"queue-{os.getpid()}") as queue, queue.worker("g") as worker:
        queue.produce(None, b"hello")
        worker.run(handle, run_in="process")

"""


@pytest.mark.parametrize("is_guarded", [True, False])
def test_the_handler_may_be_in_the_main_module_if_that_can_be_imported(tmp_path: Path, is_guarded) -> None:
    (tmp_path / "program.py").write_text(PROGRAM + "if __name__ == '__main__': " * is_guarded + "main()")
    words = [sys.executable, "program.py", "world"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
    if is_guarded:
        assert (done.returncode, done.stdout, done.stderr) == (0, "hello world\n", "")
    else:
        assert done.returncode == 1
        assert "if __name__ == '__main__'" in done.stderr


@pytest.mark.parametrize("options", [{}, POOL])
async def test_a_request_hears_at_once_why_it_gets_no_answer(
    millpond_cluster, millpond_topic, options
) -> None:
    async with millpond_cluster.client(timeout=100.0) as client, client.producer() as producer:
        await client.admin.create_topic(millpond_topic, partitions=1)
        async with client.worker(millpond_topic, group=millpond_topic) as worker:
            running = asyncio.create_task(worker.run(misbehaving.answers, **options))
            assert await producer.request(millpond_topic, b"hello") == b"HELLO"
            for value, reason in [(b"much", "too large"), (b"crash", "status 9")][: 1 + bool(options)]:
                with pytest.raises(RequestFailed, match=reason):
                    await producer.request(millpond_topic, value)
        await running


def _connections_to(port: int) -> int:
    found = 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208 - only the names
        with suppress(OSError):
            opened = socket.socket(fileno=descriptor)
            with suppress(OSError):
                found += opened.getpeername()[1:2] == (port,)
            opened.detach()
    return found


async def test_a_forked_child_has_no_connection_to_a_broker(millpond_cluster, millpond_topic) -> None:
    """It would keep the worker's messages from others if the worker died."""
    port, counts = int(millpond_cluster.bootstrap.rpartition(":")[2]), []

    def handle(_message) -> None:
        with warnings.catch_warnings(action="ignore"):
            child = os.fork()
        if not child:
            os._exit(_connections_to(port))
        counts.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

    async with millpond_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(millpond_topic, partitions=1)
        await producer.send_many(millpond_topic, [b"", b""])
        async with client.worker(millpond_topic, group=millpond_topic, stop="end") as worker:
            await worker.run(handle)
    assert counts == [0, 0]


async def test_a_worker_says_that_its_topic_was_deleted(millpond_cluster, millpond_topic, caplog) -> None:
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(millpond_topic, partitions=1)
        async with client.worker(millpond_topic, group=millpond_topic) as worker:
            await client.admin.delete_topic(millpond_topic)
            await until(lambda: "was deleted" in str(worker.troubles()))
            assert "was deleted" in caplog.text
            await client.admin.create_topic(millpond_topic, partitions=1)
            await until(lambda: not worker.troubles())


async def test_an_outcome_that_comes_too_late_is_logged(millpond_cluster, millpond_topic, caplog) -> None:
    """But not one that a transaction has given."""
    async with (
        millpond_cluster.client() as client,
        client.producer(transactional_id=millpond_topic) as producer,
    ):
        await client.admin.create_topic(millpond_topic, partitions=1)
        await (await client.producer()).send_many(millpond_topic, [b"", b""])
        async with client.worker(millpond_topic, group=millpond_topic) as worker:
            first = await anext(worker)
            async with producer.transaction() as transaction:
                transaction.ack(first)
            second = await anext(worker)
            foreign = Received(*second)
            foreign.receipt = str(second.lease.receipt(second)._replace(offset=0, ticket=0))
            async with producer.transaction() as transaction:  # brokers take the message back at its abort
                transaction.ack(second)
                transaction.ack(foreign)
                with pytest.raises(TransactionAborted):
                    await transaction.commit()
            while not (again := await worker.poll()):
                pass
            second.ack()
            again[0].ack()
    (line,) = [each.getMessage() for each in caplog.records if "lease" in each.getMessage()]
    assert f"message {second.id} was lost" in line


LEAVES_A_PROCESS = """
import ctypes, os, subprocess, sys
from millpond import embedded

def handle(message):
    subprocess.Popen(["sleep", "100"])
    os.kill(os.getpid() if sys.argv[1] == "job" else os.getppid(), 9)
    ctypes.PyDLL(None).sleep(100)

if __name__ == "__main__":
    with embedded.open("queue") as queue, queue.worker("g", retries=[]) as worker:
        queue.produce(None, b"")
        worker.run(handle, run_in="process")
"""


@pytest.mark.proofs
@pytest.mark.parametrize("killed", ["job", "worker"])
def test_what_a_job_has_started_ends_with_its_process_and_with_the_worker(tmp_path: Path, killed) -> None:
    (tmp_path / "program.py").write_text(LEAVES_A_PROCESS)
    words = [sys.executable, "program.py", killed]
    with subprocess.Popen(words, cwd=tmp_path, stderr=subprocess.PIPE) as program:
        if killed == "job":
            assert any(b"SIGKILL" in line for line in program.stderr)
            program.terminate()
        program.communicate(timeout=50)  # until no process has the pipe any more
