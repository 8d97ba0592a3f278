"""Consumers in a group, against a scripted coordinator."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

import millpond
from millpond._transport.consumer import callbacks
from millpond.client import Client
from millpond.errors import (
    CommitFenced,
    DeserializationError,
    InvalidConfig,
    InvalidGroupName,
    InvalidRequest,
    UnsupportedFormat,
)
from millpond.group_consumer import GroupConsumer
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.groups.state import Position
from tests.integration.groups.scripted_groups import ScriptedCoordinator
from tests.support.awake import awake
from tests.support.fakes.leader import TOPIC_ID
from tests.support.scripted_broker import ScriptedBroker
from tests.support.waiting import until

pytestmark = pytest.mark.everyday

BEGUN = dict.fromkeys(range(4), 0)
"""What a group has stored before it has read anything."""


@pytest_asyncio.fixture
async def broker() -> AsyncIterator[ScriptedCoordinator]:
    made = ScriptedCoordinator(partitions=4)
    await made.start()
    yield made
    await made.stop()


@pytest_asyncio.fixture
async def scripted(broker: ScriptedCoordinator) -> AsyncIterator[Client]:
    before = asyncio.all_tasks()
    async with millpond.connect(broker.address, timeout=10.0) as made:
        yield made
    left = {task for task in asyncio.all_tasks() - before if task.get_name().startswith("millpond-")}
    assert not left, "closing a client leaves no task"


def member(client: Client, **options: Any) -> GroupConsumer[Any, Any]:
    return GroupConsumer(client.connection, "t", group="g", **options)


def fill(broker: ScriptedCoordinator, records: int = 5) -> None:
    for partition in broker.logs:
        broker.append(partition, *(b"%d-%d" % (partition, number) for number in range(records)))


async def take(consumer: GroupConsumer[Any, Any], count: int) -> list[Any]:
    """So many records. The last one stays in hand."""
    async with asyncio.timeout(20):
        return [await anext(consumer) for _ in range(count)]


async def test_a_group_goes_on_behind_what_was_finished(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """Leaving the block does not finish the record in hand, but `commit` does."""
    fill(broker)
    async with member(scripted) as consumer:
        first = await take(consumer, 7)
    assert sum(broker.committed().values()) == 6
    async with member(scripted) as consumer:
        rest = await take(consumer, 14)
        await consumer.commit()
    assert len({record.value for record in first + rest}) == 20
    assert broker.committed() == dict.fromkeys(range(4), 5)
    assert not broker.coordinator.groups["g"].members


async def test_a_record_whose_processing_failed_is_read_again(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b", b"c")

    async def fail() -> None:
        async with member(scripted) as consumer:
            async for record in consumer:
                if record.value == b"b":
                    raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert broker.committed()[0] == 1
    async with member(scripted) as consumer:
        assert [record.value for record in await take(consumer, 2)] == [b"b", b"c"]


async def test_a_record_that_cannot_be_read_is_not_skipped_by_the_program_that_it_ends(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"1", b"x", b"3")

    async def read(way: str) -> None:
        async with member(scripted, value_deserializer=int) as consumer, asyncio.timeout(20):
            if way == "records":
                async for _ in consumer:
                    pass
            elif way == "batches":
                async for _ in consumer.batches():
                    pass
            while True:
                await consumer.poll()

    for way in ("records", "batches", "poll"):
        with pytest.raises(DeserializationError, match="offset 1"):
            await read(way)
        assert broker.committed() == BEGUN | {0: 1}


async def test_finished_records_are_committed_while_the_next_one_is_in_hand(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b", b"c")
    async with member(scripted, commit_interval=0.05) as consumer:
        await take(consumer, 2)
        await until(lambda: broker.committed().get(0) == 1)
        await take(consumer, 1)
        await until(lambda: broker.committed().get(0) == 2)


async def test_a_batch_counts_once_the_next_is_asked_for(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b")
    async with member(scripted, commit_interval=0.05) as consumer:
        batches = consumer.batches()
        async with asyncio.timeout(20):
            assert list((await anext(batches)).values) == [b"a", b"b"]
        broker.append(0, b"c")
        async with asyncio.timeout(20):
            assert list((await anext(batches)).values) == [b"c"]
        await until(lambda: broker.committed().get(0) == 2)
    assert [stored[0] for _, stored in broker.commits] == [0, 2, 2]


async def test_polled_records_count_once_the_next_are_asked_for(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b", b"c")

    async def fail() -> None:
        async with member(scripted) as consumer:
            assert len(await consumer.poll(2, timeout=20)) == 2
            assert len(await consumer.poll(2, timeout=20)) == 1
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    assert broker.committed()[0] == 2


async def test_manual_commits_cover_what_the_program_says(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b", b"c", b"d")
    async with member(scripted, commit="manual") as consumer:
        records = await take(consumer, 3)
        await consumer.commit(records[0])
        assert broker.committed() == BEGUN | {0: 1}
        await consumer.commit()
        assert broker.committed() == BEGUN | {0: 3}
        await consumer.commit({TopicPartition("t", 0): 2})
        with pytest.raises(CommitFenced):
            await consumer.commit({TopicPartition("t", 9): 2})
        with pytest.raises(ValueError, match="-1"):
            await consumer.commit({TopicPartition("t", 0): -1})
    assert broker.committed() == BEGUN | {0: 2}


async def test_a_program_can_choose_where_to_begin_as_soon_as_the_consumer_is_open(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)
    async with member(scripted) as consumer:
        assert len(consumer.assignment) == 4
        for topic, partition in consumer.assignment:
            await consumer.seek(topic, partition, offset=4)
        assert {record.offset for record in await take(consumer, 4)} == {4}


async def test_a_partition_moves_when_the_record_in_hand_is_finished(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """Rule G4. No record is read by both."""
    fill(broker)
    revoked: list[list[TopicPartition]] = []
    async with member(scripted, on_revoke=revoked.append) as first:
        seen = await take(first, 1)
        async with member(scripted) as second:
            await until(lambda: len(second.assignment) >= 1)
            in_hand = TopicPartition("t", seen[0].partition)
            assert in_hand not in second.assignment
            async with asyncio.TaskGroup() as tasks:
                theirs = tasks.create_task(take(second, 10))
                seen += await take(first, 9)
            seen += theirs.result()
            assert len(first.assignment) == len(second.assignment) == 2
            assert len([key for keys in revoked for key in keys]) == 2
    assert len({record.value for record in seen}) == 20
    assert len({key for keys in revoked for key in keys}) == 4, "the others at its close"


async def test_a_broken_stream_to_the_coordinator_interrupts_nothing(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)
    async with member(scripted) as consumer:
        seen = await take(consumer, 3)
        members = set(broker.coordinator.groups["g"].members)
        broker.break_members()
        seen += await take(consumer, 17)
        await consumer.commit()
        assert set(broker.coordinator.groups["g"].members) == members
    assert len({record.value for record in seen}) == 20


async def test_a_member_hands_out_nothing_once_its_session_may_be_over(
    broker: ScriptedCoordinator, scripted: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Rule G7: also where records lie ready, and the program has blocked the event loop."""
    broker.append(0, *(b"%d" % number for number in range(50)))
    async with member(scripted, session_timeout=1.0, commit="manual") as consumer:
        await take(consumer, 5)
        broker.is_deaf = True
        time.sleep(1.1)  # noqa: ASYNC251 - as a careless program does
        # It is another member by then, and the group has committed nothing.
        assert (await take(consumer, 1))[0].value == b"0"
    assert "the event loop did not run for" in caplog.text


async def test_a_record_that_takes_longer_than_the_session_is_not_read_for_ever(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """The group drops this member during every record, as it does while one blocks the event loop."""
    broker.append(0, b"a", b"b", b"c")
    seen = []
    async with member(scripted, session_timeout=1.0) as consumer:
        for _ in range(3):
            seen += await take(consumer, 1)
            broker.drop_members()
            await until(lambda: len(broker.coordinator.groups["g"].members) == 1)
        while broker.committed()[0] < 3:
            seen += await consumer.poll(timeout=0.05)
    assert [record.value for record in seen] == [b"a", b"b", b"c"]
    assert broker.committed() == BEGUN | {0: 3}


async def test_a_member_that_joins_again_goes_on_where_others_have_got_to(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, *(b"%d" % number for number in range(9)))
    async with member(scripted, session_timeout=1.0, commit_interval=60) as consumer:
        await take(consumer, 3)
        broker.drop_members()
        broker.coordinator.groups["g"].positions[TOPIC_ID.hex()] = {0: Position(6)}
        await until(lambda: len(broker.coordinator.groups["g"].members) == 1)
        assert (await take(consumer, 1))[0].value == b"6"


async def test_a_commit_of_records_that_the_group_took_away_fails(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """Also if the member has joined again by then."""
    broker.append(0, b"a", b"b", b"c")
    async with member(scripted, commit="manual", session_timeout=1.0) as consumer:
        assert len(await consumer.poll(timeout=20)) == 3
        before = set(broker.coordinator.groups["g"].members)
        broker.drop_members()
        await until(lambda: bool(broker.coordinator.groups["g"].members.keys() - before))
        with pytest.raises(CommitFenced):
            await consumer.commit()
        assert broker.committed() == BEGUN
        assert len(await consumer.poll(timeout=20)) == 3
        await consumer.commit()
    assert broker.committed() == BEGUN | {0: 3}


async def test_a_record_from_before_a_partition_was_lost_does_not_take_the_group_back(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """Another member has read on before the partition came back."""
    broker.append(0, *(b"%d" % number for number in range(9)))
    async with member(scripted, commit="manual", session_timeout=1.0) as consumer:
        (early,) = await take(consumer, 1)
        broker.drop_members()
        broker.coordinator.groups["g"].positions[TOPIC_ID.hex()] = {0: Position(6)}
        await until(lambda: len(broker.coordinator.groups["g"].members) == 1)
        (late,) = await take(consumer, 1)
        with pytest.raises(CommitFenced):
            await consumer.commit(early)
        assert broker.committed() == BEGUN | {0: 6}
        await consumer.commit(late)
        assert broker.committed() == BEGUN | {0: 7}


async def test_patterns_that_differ_in_their_flags_stand_for_different_topics(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    """Members with one pattern share the topics that it matches."""
    async with GroupConsumer(
        scripted.connection, group="g", pattern=re.compile("T", re.IGNORECASE)
    ) as reader:
        async with GroupConsumer(scripted.connection, group="g", pattern="T"):
            await until(lambda: broker.coordinator.groups["g"].is_balanced)
            assert len({holding.member for holding in broker.coordinator.groups["g"].held.values()}) == 1
        assert len(reader.assignment) == 4


async def test_a_partition_is_read_although_its_leader_did_not_say_where_it_ends_at_first(
    broker: ScriptedCoordinator, scripted: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """`start="end"` needs that answer."""
    broker.append(0, b"old")
    broker.refuses_offsets = InvalidRequest(reason="not now")
    async with member(scripted, start="end") as consumer:
        await until(lambda: "reading waits" in caplog.text)
        broker.refuses_offsets = None
        await until(lambda: len(consumer.assignment) == 4)
        broker.append(0, b"new")
        assert (await take(consumer, 1))[0].value == b"new"


@pytest.mark.parametrize("way", ["raises", "is cancelled", "never ends"])
async def test_the_group_does_not_wait_for_an_on_revoke_that_fails(
    way: str,
    broker: ScriptedCoordinator,
    scripted: Client,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(callbacks, "REVOKE_SECONDS", 0.2 if way == "never ends" else 60.0)

    async def on_revoke(_: list[TopicPartition]) -> None:
        if way == "never ends":
            await asyncio.Event().wait()
        raise ZeroDivisionError if way == "raises" else asyncio.CancelledError

    async with member(scripted, on_revoke=on_revoke) as first:
        await until(lambda: len(first.assignment) == 4)
        async with member(scripted) as second:
            await until(lambda: len(second.assignment) == 2)
        await until(lambda: len(first.assignment) == 4)
    assert (
        "on_revoke did not end" in caplog.text if way == "never ends" else "on_revoke failed" in caplog.text
    )


async def test_two_tasks_cannot_read_from_one_member(broker: ScriptedCoordinator, scripted: Client) -> None:
    """The record of one would count as finished when the other asks for more."""
    async with member(scripted) as consumer:
        waiting = asyncio.create_task(take(consumer, 1))
        await asyncio.sleep(0)
        for ask in (consumer.poll, consumer.__anext__, consumer.batches().__anext__):
            with pytest.raises(InvalidRequest, match="two tasks"):
                await ask()
        broker.append(0, b"a")
        assert (await waiting)[0].value == b"a"


async def test_an_async_on_revoke_may_commit(broker: ScriptedCoordinator, scripted: Client) -> None:
    fill(broker)

    async def on_revoke(_: list[TopicPartition]) -> None:
        await first.commit()

    first = member(scripted, commit="manual", on_revoke=on_revoke)
    async with first:
        seen = await take(first, 20)
        async with member(scripted) as second:
            async with asyncio.TaskGroup() as tasks:
                asking = tasks.create_task(anext(first))
                await until(lambda: len(second.assignment) == 2)
                asking.cancel()
            assert sum(broker.committed().values()) == len(seen)


async def test_a_bounded_group_ends_when_all_of_it_has_read_everything(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)

    async def read(seen: list[Any]) -> None:
        async with member(scripted, stop="end", commit_interval=0.1) as consumer:
            async for record in consumer:
                seen.append(record.value)
                await asyncio.sleep(0)

    seen: list[list[Any]] = [[], [], []]
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        for each in seen:
            tasks.create_task(read(each))
    values = [value for each in seen for value in each]
    assert len(values) == len(set(values)) == 20
    async with member(scripted, stop="end") as consumer, asyncio.timeout(30):
        assert [record async for record in consumer] == []


async def test_a_group_that_starts_at_the_end_skips_nothing_later(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)
    async with member(scripted, start="end", commit="manual") as consumer:
        await until(lambda: len(consumer.assignment) == 4)
    broker.append(2, b"new")
    async with member(scripted, start="end") as consumer:
        assert (await take(consumer, 1))[0].value == b"new"


async def test_a_committed_offset_that_the_log_has_not_reached_resumes_at_its_end(
    broker: ScriptedCoordinator, scripted: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """As an unclean election may leave it."""
    broker.append(0, b"a", b"b")
    async with member(scripted, commit="manual") as consumer:
        await take(consumer, 1)
    broker.coordinator.groups["g"].positions[TOPIC_ID.hex()] = {0: Position(90)}
    async with member(scripted) as consumer:
        reading = asyncio.create_task(take(consumer, 1))
        await until(lambda: "continues at 2" in caplog.text)
        broker.append(0, b"c")
        assert (await reading)[0].value == b"c"


async def test_a_group_reads_what_replaced_records_that_it_had_committed(
    broker: ScriptedCoordinator, scripted: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """After an unclean election the log may have grown past the committed offset again."""
    for value in (b"a", b"b", b"c"):
        broker.append(0, value)
    async with member(scripted) as consumer:
        assert [record.value for record in await take(consumer, 3)] == [b"a", b"b", b"c"]
        await consumer.commit()
    assert broker.coordinator.groups["g"].positions[TOPIC_ID.hex()][0] == (3, 0, "")
    broker.logs[0].lose(1)
    for value in (b"x", b"y", b"z"):
        broker.append(0, value)
    async with member(scripted) as consumer:
        assert [record.value for record in await take(consumer, 3)] == [b"x", b"y", b"z"]
        await consumer.commit()
    assert "t-0: offsets 1 to 2 were read and then lost" in caplog.text
    assert broker.coordinator.groups["g"].positions[TOPIC_ID.hex()][0] == (4, 1, "")


async def test_a_running_member_commits_back_to_where_the_log_diverged(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    for value in (b"a", b"b", b"c"):
        broker.append(0, value)
    async with member(scripted, commit="manual") as consumer:
        await take(consumer, 3)
        await consumer.commit()
        broker.logs[0].lose(1)
        broker.append(0, b"x")
        broker.break_streams()
        assert (await take(consumer, 1))[0].value == b"x"
        await consumer.commit()
        assert broker.committed() == BEGUN | {0: 2}


async def test_options_that_make_no_sense_are_refused(scripted: Client) -> None:
    for options in ({"session_timeout": 0.1}, {"commit_interval": 0}, {"partitions": [1]}):
        with pytest.raises(InvalidConfig):
            member(scripted, **options)
    for wrong in ({"commit": "never"}, {"assignor": "sticky"}):
        with pytest.raises(ValueError, match="must be"):
            member(scripted, **wrong)
    with pytest.raises(InvalidGroupName):
        GroupConsumer(scripted.connection, "t", group="")
    for mistyped in ({"session_timeout": "10"}, {"commit_interval": None}, {"on_revoke": "print"}):
        with pytest.raises(TypeError, match=f"{next(iter(mistyped))} must be"):
            member(scripted, **mistyped)
    with pytest.raises(TypeError, match="group must be a str"):
        GroupConsumer(scripted.connection, "t", group=7)  # type: ignore[arg-type]  # on purpose


async def test_a_commit_names_what_it_takes(broker: ScriptedCoordinator, scripted: Client) -> None:
    broker.append(0, b"a")
    async with member(scripted, commit="manual") as consumer:
        records = await consumer.poll(timeout=20)
        for wrong in (records, "t", records[0].offset):
            with pytest.raises(TypeError, match="takes a record"):
                await consumer.commit(wrong)  # type: ignore[arg-type]  # on purpose
        with pytest.raises(TypeError, match="'t' is not a partition"):
            await consumer.commit({"t": 1})  # type: ignore[dict-item]  # on purpose


async def test_closing_does_not_wait_long_for_a_cluster_that_is_away(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    consumer = await member(scripted)
    await until(lambda: len(consumer.assignment) == 4)
    await consumer.commit()  # of where it begins, for which closing would wait
    await broker.stop()
    began = awake()
    await consumer.close()
    assert awake() - began < 4


async def test_a_cluster_from_before_the_previous_release_is_rejected() -> None:
    older = ScriptedBroker()
    older.feature_level = PREVIOUS_LEVEL - 1
    await older.start()
    try:
        with pytest.raises(UnsupportedFormat):
            await millpond.connect(older.address, timeout=20.0)
    finally:
        await older.stop()


async def read_ahead(consumer: GroupConsumer[Any, Any], records: int) -> None:
    """Wait until a running poll has collected this many records."""
    await until(lambda: sum(part.record_count for part in consumer._record_reader._parts) == records)


async def test_a_poll_waits_for_min_records_and_commits_none_of_them(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    broker.append(0, b"a", b"b")
    async with member(scripted, commit_interval=0.01) as consumer:
        await consumer.poll(1, timeout=60)
        polling = asyncio.create_task(consumer.poll(min_records=3, timeout=60))
        broker.append(1, b"c")
        await read_ahead(consumer, 1)
        await consumer.commit()
        assert broker.committed() == BEGUN | {0: 1}
        broker.append(1, b"d")
        assert [record.value for record in await polling] == [b"b", b"c", b"d"]


async def test_a_cancelled_poll_loses_nothing_and_a_timeout_returns_a_short_batch(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)
    async with member(scripted) as consumer:
        polling = asyncio.create_task(consumer.poll(min_records=1000, timeout=60))
        await read_ahead(consumer, 20)
        polling.cancel()
        await asyncio.wait([polling])
        assert len(await consumer.poll(min_records=1000, timeout=0.01)) == 20
        assert await consumer.poll(min_records=1000, timeout=0) == []


async def test_a_waiting_poll_hands_over_revoked_partitions_with_their_records(
    broker: ScriptedCoordinator, scripted: Client
) -> None:
    fill(broker)
    async with member(scripted) as first:
        polling = asyncio.create_task(first.poll(min_records=21, timeout=60))
        await read_ahead(first, 20)
        async with member(scripted) as second:
            moved = await second.poll(min_records=10, timeout=60)
            fill(broker)
            await read_ahead(first, 20)
            fill(broker, 1)
            kept = await polling
    assert len(moved) == 10
    assert len(kept) >= 21
    assert not {record.partition for record in moved} & {record.partition for record in kept}
