"""Coordinators of scheduled messages on real logs with three replicas (rules S1 and S2)."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from millpond._core.schedule_times import when_of
from millpond.wire.companions import DUE, EXPIRES
from millpond.wire.errors import (
    InvalidRecord,
    InvalidRequest,
    NotLeader,
    OutOfOrderSequence,
    RecordTooLarge,
    StorageFull,
)
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.partitioner import partition_for
from millpond.wire.records.batch import Producer
from millpond_broker.coordinators import topic as topics
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    BrokerStart,
    CreateTopic,
    DeleteTopic,
    RaiseFeatureLevel,
    SetTopicConfig,
)
from millpond_broker.core.metadata.stored_levels import TOPIC_SETTINGS_LEVEL
from millpond_broker.core.schedules import runs
from millpond_broker.core.schedules.due_index import due_ms_of
from millpond_broker.core.schedules.messages import decode_message
from millpond_broker.core.schedules.requests import NewMessage
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.schedules import coordinator as coordinators
from millpond_broker.schedules import dispatcher as schedule_dispatcher
from millpond_broker.schedules import log as scheduled_log
from millpond_broker.schedules import target_writer as lane
from millpond_broker.schedules.coordinator import RefusedMessage
from tests.support.fakes.brokers import TOPIC
from tests.support.waiting import until
from tests.unit.broker.schedules.coordinators import (
    AHEAD_MS_MAX,
    TARGET,
    YEAR_MS,
    schedules,
)

pytestmark = pytest.mark.virtual_time

SOON_MS = 1_000_000


@pytest.fixture
def own_clock(monkeypatch):
    """The coordinator's own log takes the timestamps of its clock, however far that jumps."""
    limits = AdmissionLimits(timestamp_ahead_ms_max=YEAR_MS)
    monkeypatch.setattr("tests.support.fakes.brokers.AdmissionLimits", lambda: limits)


async def test_a_repeated_request_schedules_once_also_after_a_fail_over():
    async with schedules() as made:
        first = await made.schedule(b"a", b"b", delay_ms=SOON_MS)
        assert await made.schedule(b"a", b"b", delay_ms=SOON_MS) == first
        await made.fail_over()
        assert await made.schedule(b"a", b"b", delay_ms=SOON_MS) == first
        assert len((await made.leading()).host.messages.pending) == 2
        made.clock.ahead_ms = 2 * SOON_MS
        await made.until_produced(b"a", b"b")


async def test_the_next_leader_produces_an_open_batch_as_it_was():
    """Rule S1."""
    async with schedules() as made:
        seen = []
        made.topics.refusal = lambda producer: seen.append(producer) or StorageFull(path="/")
        await made.schedule(b"a", b"b")
        await until(lambda: len(seen) > 1)
        await made.fail_over()
        before = len(seen)
        await until(lambda: len(seen) > before)
        assert len(set(seen)) == 1
        made.topics.refusal = lambda _producer: None
        await made.until_produced(b"a", b"b")


async def test_a_batch_that_its_topic_does_not_take_is_late_until_it_does():
    async def late_ms():
        counts = {}
        (await made.leading()).count(counts, made.clock.now_ms() + SOON_MS)
        return counts.get(TARGET, {}).get("late_ms", 0)

    async with schedules() as made:
        refused = []
        made.topics.refusal = lambda producer: refused.append(producer) or StorageFull(path="/")
        await made.schedule(b"a")
        await until(lambda: refused)
        assert await late_ms() >= SOON_MS
        made.topics.refusal = lambda _producer: None
        await made.until_produced(b"a")
        async with asyncio.timeout(10):
            while await late_ms():
                await asyncio.sleep(0.01)


async def test_a_coordinator_that_failed_is_followed_by_one_that_knows_all_it_did(monkeypatch):
    """Also within one leadership."""
    monkeypatch.setattr(topics, "RESTART_BACKOFF", Backoff.fixed(0.01))
    async with schedules() as made:

        def fail(_producer):
            made.topics.refusal = lambda _producer: None
            raise RuntimeError("a fault")

        await made.schedule(b"a")
        await made.until_produced(b"a")
        made.topics.refusal = fail
        await made.schedule(b"b", sequence=1)
        await made.until_produced(b"a", b"b")


async def test_a_topic_that_has_forgotten_the_producer_gets_the_batch_under_a_new_id():
    async with schedules() as made:
        made.topics.refusal = lambda producer: (
            OutOfOrderSequence(producer_id=1, sequence=0, expected=9) if producer.producer_id == 1 else None
        )
        await made.schedule(b"a")
        await made.until_produced(b"a")


async def test_what_is_cancelled_is_never_produced_and_an_answer_that_was_lost_is_given_again():
    async with schedules() as made:
        (one,) = await made.schedule(b"a", delay_ms=SOON_MS)
        (two,) = await made.schedule(b"b", sequence=1, delay_ms=SOON_MS, id="two")
        for name in (one.id, "two"):
            assert await made.cancel(name)
            assert not await made.cancel(name)
            assert await made.cancel(name, repeated=True)
            assert not await made.cancel(name + "0", repeated=True)
        made.clock.ahead_ms = 2 * SOON_MS
        await made.schedule(b"c", sequence=2)
        await made.until_produced(b"c")
        assert not await made.cancel(two.id)


async def test_keys_go_where_they_go_when_the_message_is_due():
    """The topic may have grown since."""
    async with schedules() as made:
        for number in range(9):
            await made.schedule(b"%d" % number, sequence=number, key=b"%d" % number, delay_ms=SOON_MS)
        made.cluster.propose(AddPartitions(TARGET, 1, ((1, 2, 3),) * 3))
        made.clock.ahead_ms = 2 * SOON_MS
        await made.until_produced(*(b"%d" % number for number in range(9)))
        assert made.topics.places == {value: partition_for(value, 4) for value in made.topics.produced}


async def test_a_clock_that_jumps_delays_messages_and_repeats_none():
    """Rule H8."""
    async with schedules() as made:
        await made.schedule(b"a", delay_ms=SOON_MS)
        made.clock.ahead_ms = 2 * SOON_MS
        await made.until_produced(b"a")
        made.clock.ahead_ms = 0
        await made.schedule(b"b", sequence=1)
        await made.until_produced(b"a", b"b")


@pytest.mark.usefixtures("own_clock")
async def test_a_clock_that_was_a_day_ahead_holds_up_nothing():
    """Other brokers do not take its timestamps. The batch keeps its sequence, because it may be there."""
    async with schedules() as made:
        await made.schedule(b"a", delay_ms=SOON_MS)
        seen = []
        made.topics.refusal = seen.append
        made.clock.ahead_ms = 24 * AHEAD_MS_MAX
        await made.until_produced(b"a")
        made.clock.ahead_ms = 0
        await made.schedule(b"b", sequence=1)
        await made.until_produced(b"a", b"b")
        assert len(set(seen)) == 2


async def test_many_messages_are_produced_in_the_order_in_which_they_are_due(monkeypatch):
    """Not in that of the log, from which they are read together."""
    monkeypatch.setattr(lane, "MESSAGES_MAX", 10)
    monkeypatch.setattr(lane, "AHEAD_MESSAGES", 50)
    monkeypatch.setattr(lane, "AHEAD_BATCHES", 1)
    async with schedules() as made:
        made.cluster.propose(CreateTopic(b"v" * 16, "v", 3, 2, (), ((1, 2, 3),)))
        begin_ms = made.clock.now_ms() + SOON_MS
        for number in range(10):
            values = [b"%03d" % (each * 10 + number) for each in range(12)]
            messages = [NewMessage(b"v" * 16, value, at_ms=begin_ms + int(value)) for value in values]
            await (await made.leading()).schedule(Producer(number, 0, 0), messages)
        made.clock.ahead_ms = 2 * SOON_MS
        await until(lambda: len(made.topics.produced) == 120)
        assert made.topics.produced == sorted(made.topics.produced)


async def test_a_schedule_in_a_time_zone_that_this_broker_lacks_waits_alone(monkeypatch):
    """Brokers may have different versions of the time zones."""
    async with schedules() as made:
        cron = {"delay_ms": None, "cron": "*/5 * * * *", "timezone": "Europe/Berlin", "id": "tick"}
        await made.schedule(b"a", **cron)

        def next_run(_expression, zone, _after_ms):
            raise InvalidRequest(reason=f"this broker knows no time zone {zone!r}")

        monkeypatch.setattr(runs, "next_run", next_run)
        made.clock.ahead_ms = 6 * 60_000
        await made.schedule(b"b", sequence=1)
        await made.until_produced(b"b")
        (listed,) = await made.listed()
        assert "no time zone 'Europe/Berlin'" in listed.reason
        assert await made.cancel("tick")


async def test_runs_that_were_missed_are_produced_once_and_the_next_one_is_stored_with_them():
    """Rule S3."""
    async with schedules() as made:
        cron = {"delay_ms": None, "cron": "*/5 * * * *", "timezone": "Europe/Berlin"}
        await made.schedule(b"a", id="tick", **cron)
        made.clock.ahead_ms = 17 * 60_000
        await made.until_produced(b"a")
        await made.fail_over()
        host = (await made.leading()).host
        entry = host.messages.find_by_id(TARGET, "tick")
        assert made.clock.now_ms() < due_ms_of(entry.when) <= made.clock.now_ms() + 5 * 60_000
        assert await made.cancel("tick")
        with pytest.raises(RefusedMessage, match="needs an id"):
            await made.schedule(b"a", sequence=1, **cron)
    assert made.topics.produced == [b"a"]


async def test_a_schedule_that_is_declared_again_keeps_a_run_that_is_due(monkeypatch):
    """Programs declare theirs when they start, also right after an outage in which a run was missed."""
    async with schedules() as made:
        cron = {"delay_ms": None, "cron": "*/5 * * * *", "timezone": "UTC", "id": "tick"}
        await made.schedule(b"a", **cron)
        with monkeypatch.context() as nothing_is_due:
            nothing_is_due.setattr(schedule_dispatcher, "TOGETHER_MESSAGES", 0)
            made.clock.ahead_ms = 17 * 60_000
            (again,) = await made.schedule(b"b", sequence=1, **cron)
            assert again.replaced
        await made.until_produced(b"b")
        due_ms = due_ms_of((await made.leading()).host.messages.find_by_id(TARGET, "tick").when)
        (later,) = await made.schedule(b"c", sequence=2, **cron)
        assert later.due_ms == due_ms > made.clock.now_ms()


@pytest.mark.usefixtures("own_clock")
async def test_a_clock_that_was_days_ahead_leaves_no_schedule_behind(monkeypatch):
    """Whichever broker leads when it is right again. Runs that were produced early do not come again."""
    monkeypatch.setattr(coordinators, "CLOCK_POLL_SECONDS", 0.01)
    day_ms = 24 * 3_600_000
    async with schedules() as made:
        for hour, name in ((3, "tick"), (15, "two")):
            cron = {"delay_ms": None, "cron": f"0 {hour} * * *", "timezone": "UTC", "id": name}
            await made.schedule(b"%d" % hour, producer_id=hour, **cron)
        for fails_over in (False, True):
            made.clock.ahead_ms = 9 * day_ms
            await until(lambda: len(made.topics.produced) == 2)
            if fails_over:
                await made.fail_over()
            made.clock.ahead_ms = 0
            messages = (await made.leading()).host.messages
            await until(
                lambda messages=messages: all(
                    due_ms_of(entry.when) <= made.clock.now_ms() + 3 * day_ms
                    for entry in messages.recurring_entries()
                )
            )
            assert len(messages.recurring_entries()) == 2
            made.topics.produced.clear()


@pytest.mark.usefixtures("own_clock")
async def test_a_clock_that_is_hours_behind_repeats_no_run():
    """The last run is known, also to the next leader."""
    async with schedules() as made:
        cron = {"delay_ms": None, "cron": "0 12 * * *", "timezone": "UTC", "id": "tick"}
        await made.schedule(b"a", **cron)
        made.clock.ahead_ms = 24 * 3_600_000
        await made.until_produced(b"a")
        coordinator = await made.leading()
        (entry,) = coordinator.host.messages.recurring_entries()
        last_run_ms = due_ms_of(entry.when) - 24 * 3_600_000
        for hours in (3, 12, 23):
            coordinator._correct_next_run(entry, last_run_ms - hours * 3_600_000)
        assert coordinator.host.messages.recurring_entries() == [entry]
        await made.schedule(b"b", sequence=1, **cron)
        (declared,) = coordinator.host.messages.recurring_entries()
        (listed,) = await made.listed()
        assert declared.when == entry.when
        assert 0 < listed.message.last_run_ms < listed.message.due_ms


async def test_messages_without_a_key_are_set_aside_once_their_topic_is_compacted():
    """Also if they were being produced."""
    async with schedules() as made:
        made.topics.refusal = lambda _producer: InvalidRecord(reason="it has no key", keyless_in="u")
        await made.schedule(b"a")
        await made.schedule(b"b", sequence=1, key=b"k")
        image = made.cluster.image
        starts = tuple(BrokerStart(broker, image.brokers[broker].epoch) for broker in (1, 2, 3))
        for level in range(image.feature_level + 1, TOPIC_SETTINGS_LEVEL + 1):
            made.cluster.propose(RaiseFeatureLevel(level, starts))
        made.cluster.propose(SetTopicConfig(TARGET, (("cleanup_policy", "compact"),), ()))
        pending = (await made.leading()).host.messages.pending
        await until(lambda: pending.backlog_of(0).aside == 1)
        made.topics.refusal = lambda _producer: None
        await made.until_produced(b"b")
        (listed,) = await made.listed()
        assert "no key" in listed.reason


async def test_a_run_whose_batch_was_refused_is_produced_with_the_headers_of_a_run():
    async with schedules() as made:
        image = made.cluster.image
        starts = tuple(BrokerStart(broker, image.brokers[broker].epoch) for broker in (1, 2, 3))
        for level in range(image.feature_level + 1, FEATURE_LEVEL + 1):
            made.cluster.propose(RaiseFeatureLevel(level, starts))
        refusals = iter([InvalidRecord(reason="it has no key", keyless_in="u")])
        made.topics.refusal = lambda _producer: next(refusals, None)
        await made.schedule(b"a", delay_ms=None, cron="@every 1000s", timezone="UTC", id="tick", ttl_ms=70)
        made.clock.ahead_ms = SOON_MS
        await until(lambda: made.topics.produced)
        headers = made.topics.headers[0]
        assert set(headers) == {DUE, EXPIRES}
        assert int(headers[EXPIRES]) == int(headers[DUE]) + 70


async def test_messages_of_a_deleted_topic_are_dropped_and_hold_up_no_others():
    async with schedules() as made:
        await made.schedule(b"a", delay_ms=SOON_MS)
        made.cluster.propose(DeleteTopic(TARGET))
        with pytest.raises(RefusedMessage, match="does not exist"):
            await made.schedule(b"b", sequence=1)
        made.clock.ahead_ms = 2 * SOON_MS
        host = (await made.leading()).host
        await until(lambda: not len(host.messages.pending))
        assert made.topics.produced == []


async def test_a_message_that_its_topic_does_not_take_any_more_waits_alone_and_says_why():
    async with schedules() as made:
        await made.schedule(bytes(2000), b"a", delay_ms=SOON_MS)
        made.cluster.propose(SetTopicConfig(TARGET, (("record_bytes_max", "1000"),), ()))
        made.clock.ahead_ms = 2 * SOON_MS
        await made.until_produced(b"a")
        (listed,) = await made.listed()
        assert "1000 bytes" in listed.reason
        made.cluster.propose(SetTopicConfig(TARGET, (), ("record_bytes_max",)))
        await made.until_produced(b"a", bytes(2000))


async def test_messages_that_no_batch_can_have_are_refused_alone():
    async with schedules() as made:
        with pytest.raises(RefusedMessage) as refused:
            await made.schedule(b"a", bytes(2 << 20))
        assert (refused.value.position, type(refused.value.error)) == (1, RecordTooLarge)
        with pytest.raises(RefusedMessage) as refused:
            await made.schedule(b"a", id="1-2-1798312000000")
        assert isinstance(refused.value.error, InvalidRequest)
        await made.schedule(b"a")
        await made.until_produced(b"a")


@pytest.mark.virtual_time(enabled=False)  # with so few DEAD_BYTES, the log is trimmed without a pause
@pytest.mark.simulations
async def test_the_log_is_at_most_twice_as_large_as_what_waits_in_it(monkeypatch):
    """Rule S2: messages for next year lie among many for this minute."""
    monkeypatch.setattr(scheduled_log, "DEAD_BYTES", 1 << 14)
    monkeypatch.setattr(scheduled_log, "TRIM_POLL_SECONDS", 0.01)
    async with schedules() as made:
        made.cluster.propose(SetTopicConfig(TOPIC, (("segment_bytes", str(1 << 15)),), ()))
        size, kept, random = 1 << 10, [], Random(1)  # what cannot be compressed
        for number in range(0, 2000, 100):
            far = [random.randbytes(size) for _ in range(10)]
            kept += far
            await made.schedule(*far, producer_id=number + 1, delay_ms=YEAR_MS)
            await made.schedule(*[random.randbytes(size) for _ in range(90)], producer_id=number + 2)
        log = made.cluster.leader().log()
        await until(lambda: len(made.topics.produced) == 1800)
        await until(lambda: log.size_bytes < 2 * size * len(kept))
        await made.fail_over()
        host = (await made.leading()).host
        entries = host.messages.pending.later.head(1000)
        found = host.records(entry.offset for entry in entries)
        assert sorted(decode_message(data).value for data in found.values()) == sorted(kept)


@pytest.mark.parametrize("fails_over", [False, True])
async def test_a_partition_that_takes_nothing_holds_up_only_its_own_messages_and_keeps_their_order(
    fails_over,
):
    keys = {partition_for(key, 2): key for key in (b"%d" % number for number in range(20))}
    async with schedules() as made:
        made.cluster.propose(AddPartitions(TARGET, 1, ((1, 2, 3),)))
        produce = made.topics.produce

        async def only_to_the_second(topic_id, partition, data):
            if partition == 0:
                raise NotLeader(topic="u", partition=0)
            await produce(topic_id, partition, data)

        made.topics.produce, stuck = only_to_the_second, []
        for number in range(4):
            stuck += await made.schedule(b"stuck %d" % number, key=keys[0], sequence=2 * number)
            await made.schedule(b"free", key=keys[1] if number < 2 else None, sequence=2 * number + 1)
            await made.until_produced(*[b"free"] * (number + 1))
            if fails_over and number == 1:
                await made.fail_over()
        counts = {}
        (await made.leading()).count(counts, made.clock.now_ms())
        assert (counts[TARGET]["due"], counts[TARGET]["set_aside"]) == (3, 0)
        assert await made.cancel(stuck[2].id)
        (batch,) = (await made.leading())._dispatcher.unsent()
        assert [batch.may_have(TARGET, each) for each in (stuck[0].id, stuck[1].id, "x")] == [
            True,
            False,
            False,
        ]
        made.topics.produce = produce
        await until(lambda: len(made.topics.produced) == 7)
        assert made.topics.produced[4:] == [b"stuck 0", b"stuck 1", b"stuck 3"]


async def test_a_schedule_of_each_second_misses_none():
    async with schedules() as made:
        image = made.cluster.image
        starts = tuple(BrokerStart(broker, image.brokers[broker].epoch) for broker in (1, 2, 3))
        for level in range(image.feature_level + 1, FEATURE_LEVEL + 1):
            made.cluster.propose(RaiseFeatureLevel(level, starts))
        await asyncio.sleep(1)
        await made.schedule(
            b"tick",
            delay_ms=None,
            cron=when_of(delay=None, at=None, ttl=None, cron=None, every=1, timezone="UTC").cron,
            id="tick",
        )
        for _ in range(600):
            await asyncio.sleep(0.1)
            made.clock.ahead_ms += 1  # a real timer is a little late
        assert len(made.topics.produced) >= 60


@pytest.mark.usefixtures("own_clock")
async def test_a_produced_message_leaves_all_replicas_within_a_week_although_another_waits():
    """Rule S2."""
    async with schedules() as made:
        await made.schedule(b"distant", delay_ms=YEAR_MS)
        await made.schedule(b"produced", producer_id=77)
        await made.until_produced(b"produced")
        machine = (await made.leading()).host.messages
        await until(lambda: not machine.batches)
        end = made.cluster.leader().log().log_end
        made.clock.ahead_ms = 7 * 86_400_000 + 1000
        logs = [node.log() for node in made.cluster.nodes.values()]
        await until(lambda: all(log.segments()[0].base_offset >= end for log in logs))
        await made.fail_over()
        assert len((await made.leading()).host.messages.pending) == 1
