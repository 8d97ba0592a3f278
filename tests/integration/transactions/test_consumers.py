"""Rule 23: consumers of groups commit nothing that was not processed, and have nothing processed twice."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from millpond._runtime.loop_thread import LoopThread
from millpond._transport.consumer import binding
from millpond.errors import CommitFenced, DeserializationError, InvalidConfig, TransactionAborted
from tests.integration.transactions.conftest import committed, fill, numbers, take
from tests.support.waiting import until


@pytest.mark.parametrize("failing", [0, 1, 4])
@pytest.mark.parametrize("way", ["bound", "manual"])
async def test_an_abort_before_the_offsets_were_added_loses_no_input(client, names, way, failing) -> None:
    inputs, fails = await fill(client, names.source, 10), {failing}
    async with client.producer(transactional_id=names.name) as producer:
        options = {"producer": producer} if way == "bound" else {"commit": way}
        async with client.consumer(names.source, group=names.name, stop="end", **options) as consumer:
            while not consumer.finished:
                records = await consumer.poll(2)
                with suppress(ConnectionError, TransactionAborted):
                    async with producer.transaction() as transaction:
                        for record in records:
                            await producer.enqueue(names.target, record.value)
                            if record.offset in fails:
                                fails.clear()
                                raise ConnectionError
                        if way != "bound":
                            await transaction.commit_offsets(consumer)
    assert await numbers(client, names.target) == inputs
    assert await committed(client, names.name) == 10


async def test_a_program_may_redo_the_records_in_hand_if_it_had_not_added_their_offsets(
    client, names
) -> None:
    inputs = await fill(client, names.source, 4)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, commit="manual", stop="end") as consumer,
    ):
        async for record in consumer:
            for fails in (True, False):
                with suppress(ConnectionError):
                    async with producer.transaction() as transaction:
                        await producer.send(names.target, record.value)
                        if fails:
                            raise ConnectionError
                        await transaction.commit_offsets(consumer)
    assert await numbers(client, names.target) == inputs


async def test_records_that_come_again_cannot_be_committed_before_they_have(client, names) -> None:
    await fill(client, names.source, 1)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer) as consumer,
    ):

        async def copy(records, *, fails: bool = False) -> None:
            async with producer.transaction() as transaction:
                transaction.send(names.target, records[0].value)
                if fails:
                    await transaction.abort()

        records = await take(consumer, 1)
        await copy(records, fails=True)
        with pytest.raises(TransactionAborted, match="poll"):
            await copy(records)
        await copy(await take(consumer, 1))
    assert await numbers(client, names.target) == [0]


async def test_commit_offsets_rejects_automatic_commits_and_takes_them_back(client, names) -> None:
    await fill(client, names.source, 5)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, commit_interval=0.01) as consumer,
    ):
        await take(consumer, 5)
        async with asyncio.timeout(60):
            while await committed(client, names.name) < 5:
                await consumer.poll(timeout=0.01)

        async def write() -> None:
            async with producer.transaction() as transaction:
                transaction.send(names.target, b"0")
                await transaction.commit_offsets(consumer)

        for _ in range(2):
            with pytest.raises(InvalidConfig) as raised:
                await write()
            assert raised.value.key == "commit"
    assert await committed(client, names.name) == 0
    assert await numbers(client, names.target) == []


@pytest.mark.parametrize("is_bound", [True, False])
@pytest.mark.parametrize("is_committed", [True, False])
async def test_a_transaction_over_a_rebalance_doubles_nothing(client, names, is_bound, is_committed) -> None:
    """A bound consumer keeps its partitions. Another one has given one up, and its commit is refused."""
    await client.admin.alter_topic(names.source, partitions=2)
    inputs = await fill(client, names.source, 20, partitions=2)
    async with client.producer(transactional_id=names.name) as producer:
        options = {"producer": producer} if is_bound else {"commit": "manual"}
        async with client.consumer(names.source, group=names.name, **options) as first:
            async with producer.transaction() as transaction:
                for record in await take(first, 20):
                    await producer.enqueue(names.target, record.value)
                second = await client.consumer(names.source, group=names.name, commit="manual")
                while len(first.assignment) == 2 or not (is_bound or second.assignment):
                    assert await first.poll(timeout=0.05) == []
                if is_bound:
                    assert await first.poll(timeout=0.3) == await second.poll(timeout=0.3) == []
                else:
                    with pytest.raises(CommitFenced):
                        await transaction.commit_offsets(first)
                if not (is_bound and is_committed):
                    await transaction.abort()
            await until(lambda: second.assignment)
            if is_bound and is_committed:
                assert await second.poll(timeout=0.3) == []
                assert await numbers(client, names.target) == inputs
            else:
                again = [*await take(first, 10), *await take(second, 10)]
                assert sorted(int(record.value) for record in again) == inputs
                assert await numbers(client, names.target) == []


async def test_a_partition_does_not_wait_for_ever_for_a_transaction_to_begin(
    client, names, monkeypatch
) -> None:
    monkeypatch.setattr(binding, "HOLD_SECONDS", 0.1)
    await client.admin.alter_topic(names.source, partitions=2)
    await fill(client, names.source, 2, partitions=2)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer) as first,
    ):
        await take(first, 2)
        async with client.consumer(names.source, group=names.name, commit="manual") as second:
            while not second.assignment:
                await first.poll(timeout=0.05)
            transaction = await producer.transaction().__aenter__()
            with pytest.raises(TransactionAborted, match="no longer owns"):
                await transaction.commit()


async def test_the_transactions_of_other_tasks_leave_a_bound_consumer_alone(client, names) -> None:
    await fill(client, names.source, 3)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer) as consumer,
    ):
        has_polled = asyncio.Event()

        async def write(value: bytes, *, aborts: bool = False) -> None:
            async with producer.transaction() as transaction:
                transaction.send(names.target, value)
                if aborts:
                    await transaction.abort()

        async def other() -> None:
            await has_polled.wait()
            await write(b"8")
            await write(b"9", aborts=True)

        task = asyncio.create_task(other())
        await take(consumer, 3)
        has_polled.set()
        await task
        assert await committed(client, names.name) == 0
        await asyncio.create_task(write(b"1"))  # a task of the reader
        assert await committed(client, names.name) == 3


async def test_a_bound_consumer_commits_nothing_by_itself(client, names, caplog) -> None:
    await fill(client, names.source, 3)
    async with client.producer(transactional_id=names.name) as producer, client.producer() as plain:
        async with client.consumer(names.source, group=names.name, producer=producer, stop="end") as consumer:
            assert len([record async for record in consumer]) == 3
        assert await committed(client, names.name) == 0
        assert "no transaction has committed" in caplog.text
        for wrong in ({"producer": plain}, {"group": None}, {"commit": "auto"}, {"commit_interval": 1}):
            with pytest.raises(InvalidConfig):
                client.consumer(names.source, **{"group": names.name, "producer": producer} | wrong)


async def by_poll(consumer):
    return await consumer.poll()


async def by_wait_for(consumer):
    return await asyncio.wait_for(consumer.poll(), 60)


async def one_by_one(consumer):
    return [await anext(consumer)]


async def one_by_wait_for(consumer):
    return [await asyncio.wait_for(anext(consumer), 60)]


@pytest.mark.parametrize("read", [by_poll, by_wait_for, one_by_one, one_by_wait_for])
@pytest.mark.parametrize("end", ["cancelled", "fails", "swallows", "still at work"])
async def test_a_reading_task_that_does_not_finish_commits_nothing_unfinished(
    client, names, read, end
) -> None:
    inputs, done, is_stuck = await fill(client, names.source, 10), [], asyncio.Event()

    async def work() -> None:
        with suppress(*[asyncio.CancelledError] * (end == "swallows")):
            while True:
                for record in await read(consumer):
                    if record.offset == 4:
                        is_stuck.set()
                        if end == "fails":
                            raise ConnectionError
                        await asyncio.Event().wait()
                    done.append(record.offset)

    async with client.consumer(names.source, group=names.name) as consumer:
        task = asyncio.create_task(work())
        await is_stuck.wait()
        if end != "still at work":
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert sorted({*done, *await numbers(client, names.source, group=names.name)}) == inputs


@pytest.mark.parametrize("read", [by_poll, by_wait_for, one_by_one])
async def test_the_next_task_gets_what_a_cancelled_one_had_in_hand(client, names, read) -> None:
    await fill(client, names.source, 10)
    async with client.consumer(names.source, group=names.name) as consumer:

        async def work() -> None:
            while not await read(consumer):
                pass
            asyncio.current_task().cancel()
            await asyncio.sleep(60)

        await asyncio.gather(work(), return_exceptions=True)
        assert (await anext(consumer)).offset == 0


@pytest.mark.parametrize("read", [by_poll, by_wait_for, one_by_one])
async def test_a_reading_task_that_returns_has_not_finished_its_records(client, names, read) -> None:
    await fill(client, names.source, 1)
    async with client.consumer(names.source, group=names.name) as consumer:
        while not await asyncio.create_task(read(consumer)):
            pass
    assert await committed(client, names.name) == 0


async def test_the_records_before_one_that_cannot_be_read_are_committed_with_their_transaction(
    client, names
) -> None:
    async with client.producer() as plain:
        for value in (b"0", b"1", b"two", b"3"):
            await plain.enqueue(names.source, value)
    async with client.producer(transactional_id=names.name) as producer:
        for _ in range(2):
            async with client.consumer(names.source, group=names.name, value_deserializer=int) as consumer:
                with pytest.raises(DeserializationError):
                    await producer.process(
                        consumer, lambda record, changes: changes.send(names.target, b"%d" % record.value)
                    )
    assert await numbers(client, names.target) == [0, 1]
    assert await committed(client, names.name) == 2


async def test_a_transaction_is_aborted_if_another_task_closes_its_consumer(client, names) -> None:
    inputs, has_begun, is_closed = await fill(client, names.source, 3), asyncio.Event(), asyncio.Event()

    async def handle(record, transaction) -> None:
        transaction.send(names.target, record.value)
        has_begun.set()
        await is_closed.wait()

    async with client.producer(transactional_id=names.name) as producer:
        async with asyncio.TaskGroup() as tasks, client.consumer(names.source, group=names.name) as consumer:
            tasks.create_task(producer.process(consumer, handle))
            await has_begun.wait()
            await consumer.close()
            is_closed.set()
        async with client.consumer(names.source, group=names.name, stop="end") as consumer:
            await producer.process(consumer, handle)
    assert await numbers(client, names.target) == inputs


async def test_the_transaction_over_the_records_of_a_closed_consumer_is_refused(client, names) -> None:
    await fill(client, names.source, 1)
    async with client.producer(transactional_id=names.name) as producer:
        async with client.consumer(names.source, group=names.name, producer=producer) as consumer:
            (record,) = await take(consumer, 1)
        with pytest.raises(TransactionAborted, match="was closed"):
            async with producer.transaction():
                await producer.send(names.target, record.value)
        async with producer.transaction():
            await producer.send(names.target, b"7")
    assert await numbers(client, names.target) == [7]


async def test_a_consumer_that_is_closed_inside_a_transaction_leaves_its_offsets_there(client, names) -> None:
    inputs = await fill(client, names.source, 3)
    async with client.producer(transactional_id=names.name) as producer:
        for fails in (True, False, False):
            with suppress(ConnectionError):
                async with producer.transaction() as transaction:
                    options = {"group": names.name, "producer": producer, "stop": "end"}
                    async with client.consumer(names.source, **options) as consumer:
                        async for record in consumer:
                            transaction.send(names.target, record.value)
                    if fails:
                        raise ConnectionError
    assert await numbers(client, names.target) == inputs
    assert await committed(client, names.name) == 3


async def test_an_abort_after_a_seek_goes_back_to_the_records_before_it(client, names) -> None:
    inputs = await fill(client, names.source, 5)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer) as consumer,
    ):
        for fails in (True, False):
            with suppress(ConnectionError):
                async with producer.transaction() as transaction:
                    for record in (await take(consumer, 5))[:3]:
                        transaction.send(names.target, record.value)
                    await consumer.seek(names.source, 0, offset=3)  # gives the others back
                    if fails:
                        raise ConnectionError
    assert await numbers(client, names.target) == inputs[:3]
    assert await committed(client, names.name) == 3


@pytest.mark.parametrize("is_bound", [True, False])
async def test_records_that_an_interrupt_keeps_from_the_program_are_not_committed(
    millpond_cluster, client, names, monkeypatch, is_bound
) -> None:
    await fill(client, names.source, 1)
    wait = LoopThread.wait

    def too_late(*given) -> None:
        monkeypatch.setattr(LoopThread, "wait", wait)
        wait(*given)
        raise KeyboardInterrupt

    def program() -> None:
        with (
            millpond_cluster.sync_client() as sync,
            sync.producer(transactional_id=names.name) as producer,
            sync.consumer(names.source, group=names.name, producer=producer if is_bound else None) as source,
        ):
            monkeypatch.setattr(LoopThread, "wait", too_late)
            with pytest.raises(KeyboardInterrupt):
                source.poll(timeout=60)
            with producer.transaction() as transaction:
                transaction.send(names.target, b"0")

    await asyncio.to_thread(program)
    assert await committed(client, names.name) == 0


async def test_a_record_that_came_through_wait_for_belongs_to_the_task_that_waited(client, names) -> None:
    await fill(client, names.source, 1)
    has_read = asyncio.Event()

    async def other() -> None:
        await has_read.wait()
        async with producer.transaction() as transaction:
            transaction.send(names.target, b"0")

    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer) as consumer,
    ):
        task = asyncio.create_task(other())
        await asyncio.wait_for(anext(consumer), 60)
        has_read.set()
        await task
        assert await committed(client, names.name) == 0
        async with producer.transaction():
            pass
        assert await committed(client, names.name) == 1


async def test_a_consumer_that_is_dropped_with_its_last_records_has_not_finished(client, names) -> None:
    inputs, lost = await fill(client, names.source, 1), []
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, producer=producer, stop="end") as consumer,
    ):
        while not consumer.finished:
            records = await take(consumer, 1) if not lost else await consumer.poll()
            with suppress(TransactionAborted):
                async with producer.transaction() as transaction:
                    for record in records:
                        transaction.send(names.target, record.value)
                    if not lost:
                        await until(lambda: consumer.finished)
                        lost += consumer.assignment
                        consumer._member._start_over()  # as when its session has ended
                        consumer._apply_member_events()
    assert await numbers(client, names.target) == inputs


@pytest.mark.parametrize("adds_offsets", [True, False])
async def test_what_on_revoke_writes_of_pending_records_does_not_count_twice(
    client, names, monkeypatch, adds_offsets
) -> None:
    monkeypatch.setattr(binding, "HOLD_SECONDS", 0.0)
    source = f"{names.source}-wide"
    await client.admin.create_topic(source, partitions=2)
    inputs, records, has_flushed = await fill(client, source, 4, partitions=2), [], asyncio.Event()

    async def flush(_partitions) -> None:
        with suppress(TransactionAborted):
            async with producer.transaction() as transaction:
                while records:
                    transaction.send(names.target, records.pop().value)
                if adds_offsets:
                    await transaction.commit_offsets(consumer)
        has_flushed.set()

    async with client.producer(transactional_id=names.name) as producer:
        async with client.consumer(source, group=names.name, producer=producer, on_revoke=flush) as consumer:
            records += await take(consumer, 4)
            async with client.consumer(source, group=names.name, commit="manual"):
                async with asyncio.timeout(60):
                    while not has_flushed.is_set():
                        await consumer.poll(timeout=0.05)
                await consumer.close()
        assert await numbers(client, names.target) == (inputs if adds_offsets else [])
        assert await committed(client, names.name) == (4 if adds_offsets else 0)


@pytest.mark.parametrize(
    "read", [lambda source: source.poll(timeout=60), lambda source: next(source.batches())]
)
async def test_records_that_an_interrupt_keeps_from_the_program_come_again_without_a_group(
    millpond_cluster, client, names, monkeypatch, read
) -> None:
    await fill(client, names.source, 5)
    wait = LoopThread.wait

    def too_late(*given) -> None:
        monkeypatch.setattr(LoopThread, "wait", wait)
        wait(*given)
        raise KeyboardInterrupt

    def program() -> int:
        with millpond_cluster.sync_client() as sync, sync.consumer(names.source, stop="end") as source:
            monkeypatch.setattr(LoopThread, "wait", too_late)
            with pytest.raises(KeyboardInterrupt):
                read(source)
            return len(list(source))

    assert await asyncio.to_thread(program) == 5


async def test_automatic_commits_go_on_after_a_transaction_without_offsets(client, names) -> None:
    await fill(client, names.source, 5)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, commit_interval=0.01) as consumer,
        asyncio.timeout(60),
    ):
        await take(consumer, 5)
        async with producer.transaction():
            await producer.send(names.target, b"0")
        while await committed(client, names.name) < 5:
            await consumer.poll(timeout=0.01)


@pytest.mark.parametrize(("reading", "offset"), [("list(consumer)", 5), ("consumer.poll(min_records=5)", 0)])
async def test_a_script_commits_what_it_has_finished_at_exit(
    client, millpond_cluster, names, reading, offset
) -> None:
    await fill(client, names.source, 5)
    script = f"""
import millpond.sync
client = millpond.sync.connect({millpond_cluster.bootstrap!r})
consumer = client.consumer({names.source!r}, group={names.name!r}, stop="end")
print(len({reading}))
"""
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", script], capture_output=True, timeout=120
    )
    assert done.stdout.strip() == b"5", done.stderr
    assert await committed(client, names.name) == offset
