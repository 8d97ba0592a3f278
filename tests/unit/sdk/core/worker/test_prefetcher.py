"""What a worker is told of the outcomes of its messages."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count, islice

import pytest

from millpond._core.consumer import record_batch
from millpond._core.worker.ready import Now
from millpond._core.worker.tier import HUNGRY_SECONDS, Leased, Partition, Settled, Stream
from millpond.errors import LeaseLost, UnsupportedFormat
from millpond.wire.companions import DEAD, DEAD_LETTERS, EXPIRES
from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import Headers, TopicPartition
from tests.unit.sdk.core.worker.workers import NOW, Worker

WAIT_SECONDS = 60


async def test_a_late_outcome_is_told_also_when_it_is_awaited_afterwards():
    worker = Worker()
    settlement = worker.lease(ticket=1).ack()
    worker.answer((0, 1))
    with pytest.raises(LeaseLost):
        await settlement


async def test_a_late_outcome_of_a_redriven_dead_letter_is_reported_with_the_id_of_its_message():
    worker = Worker()
    partition = worker.stream.partitions[1]
    partition.key = TopicPartition(f"jobs{DEAD_LETTERS}", 0)
    partition.is_redriven = True
    origin = Headers.from_items([(f"{DEAD}partition", b"2"), (f"{DEAD}offset", b"17")])
    message = worker.lease(ticket=1, headers=[origin])
    message.ack()
    waiting = message.lease.settled(message)
    worker.answer((0, 1))
    with pytest.raises(LeaseLost) as raised:
        await waiting
    assert raised.value.id == message.id == "jobs-2-17"


@pytest.mark.parametrize("is_closing", [False, True])
async def test_the_broker_is_told_once_that_somebody_waits_for_an_outcome_that_it_has(is_closing):
    worker = Worker()
    message = worker.lease(ticket=1)
    message.ack()
    assert not worker.desk.request(worker.stream, 0.0).is_awaited
    if is_closing:
        worker.desk.hurry()
    else:
        message.lease.settled(message)
    assert worker.desk.inbox.is_woken
    assert worker.desk.request(worker.stream, 0.0).is_awaited
    assert not worker.desk.request(worker.stream, 0.0)


async def test_a_worker_pings_sooner_while_it_has_messages():
    worker = Worker()
    assert not worker.desk.request(worker.stream, 3.5).ping
    assert worker.desk.request(worker.stream, 4.0).ping
    worker.lease(ticket=1)
    assert not worker.desk.request(worker.stream, 6.5).ping
    assert worker.desk.request(worker.stream, 7.0).ping


async def test_an_outcome_can_be_awaited_again_after_a_time_out():
    worker = Worker()
    settlement = worker.lease(ticket=1).ack()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await settlement
    waiting = asyncio.ensure_future(settlement)
    await asyncio.sleep(0)
    worker.answer()
    await waiting


async def test_the_messages_of_a_deleted_topic_are_lost():
    worker = Worker()
    message = worker.lease(ticket=1)
    worker.desk.tiers[0]._drop(worker.stream.partitions[1])
    async with asyncio.timeout(WAIT_SECONDS):
        with pytest.raises(LeaseLost):
            await message.ack()


async def test_all_messages_of_a_batch_that_cannot_be_read_are_failures(monkeypatch):
    """None of them counts as done."""

    def unsupported(_batch):
        raise UnsupportedFormat(what="a codec of tomorrow")

    monkeypatch.setattr(record_batch, "unpacked_body", unsupported)
    worker = Worker()
    worker.leases(1, [b"x", b"y", b"z"])
    messages = [worker.desk.take(lambda: 0.0) for _ in range(3)]
    assert [message.offset for message in messages] == [0, 1, 2]
    assert all(isinstance(message.error, UnsupportedFormat) for message in messages)
    assert not worker.desk.request(worker.stream, 0.0).outcomes


async def test_a_broker_is_never_asked_for_more_messages_than_it_grants():
    worker = Worker()
    worker.desk.asked = 50_000
    assert worker.desk.request(worker.stream, 0.0).credit == 10_000


async def test_outcomes_in_a_row_are_sent_together():
    worker = Worker()
    worker.leases(1, [b""] * 6)
    messages = [worker.desk.take(lambda: 0.0) for _ in range(6)]
    for message in (messages[1], messages[0], messages[2], messages[5]):
        message.ack()
    messages[4].nack(reason="no")
    sent = [outcome for _, _, outcome in worker.desk.request(worker.stream, 0.0).outcomes]
    assert [(each.start, each.end, each.verdict) for each in sent] == [
        (0, 3, "ack"),
        (5, 6, "ack"),
        (4, 5, "nack"),
    ]


async def test_what_is_not_answered_is_named_and_sent_again_after_a_broken_stream():
    worker = Worker()
    worker.leases(7, [b""] * 4)
    worker.desk.take(lambda: 0.0).ack()
    worker.answer()
    worker.desk.take(lambda: 0.0).ack()
    assert worker.desk.request(worker.stream, 0.0).outcomes
    tier, partition = worker.stream.tier, worker.stream.partitions[1]
    tier.lost(worker.stream, 1.0)
    stream = tier.streams[2] = Stream(tier, 2, 1.0)
    partition.broker, stream.partitions[1] = 2, partition
    stream.start.append(partition)
    request = worker.desk.request(stream, 1.0)
    assert [list(start.held) for start in request.start] == [[(7, 1, 4)]]
    assert [(outcome.start, outcome.end) for _, _, outcome in request.outcomes] == [(1, 2)]


async def test_a_message_past_its_time_to_live_reaches_no_handler():
    worker = Worker()
    headers = [
        Headers({EXPIRES: b"%d" % (NOW.ms + 500)}),
        Headers({EXPIRES: b"%d" % (NOW.ms + 5000)}),
        Headers(),
    ]
    worker.leases(1, [b"soon", b"later", b"never"], headers=headers)
    assert [worker.desk.take(lambda: 1.0).value for _ in range(2)] == [b"later", b"never"]
    ((_, _, outcome),) = worker.desk.request(worker.stream, 1.0).outcomes
    assert (outcome.start, outcome.end, outcome.verdict) == (0, 1, "expire")


async def test_priorities_are_taken_by_their_weights_and_urgent_ones_first():
    worker = Worker("critical", "normal", "background")
    for tier in (1, 2):
        worker.leases(1, [b""] * 700, tier=tier)
    for _ in range(100):
        worker.desk.take(lambda: 0.0)
    worker.leases(1, [b""] * 700, tier=0)
    taken = [worker.desk.take(lambda: 0.0).lease.partition.topic_id.decode() for _ in range(680)]
    assert taken[0] == "critical"
    assert Counter(taken) == {"critical": 500, "normal": 150, "background": 30}


async def test_slow_handlers_take_from_backlogs_by_weight_too():
    """They hold one message at a time, so that the brokers are asked in turn."""
    worker, taken, start = Worker("high", "low"), Counter(), Counter()
    for number in range(320):
        now = float(number)
        for tier in worker.desk.tiers:
            stream = tier.streams[1]
            for _ in range(worker.desk.request(stream, now).credit):
                worker.leases(
                    number, [b""], tier=worker.desk.tiers.index(tier), start=start[tier], now=Now(now, 0)
                )
                start[tier] += 1
        message = worker.desk.take(float)
        taken[message.lease.partition.topic_id.decode()] += 1
        message.ack()
    assert taken["high"] == pytest.approx(250, abs=8)


async def test_with_an_order_a_key_waits_for_its_failed_message():
    worker = Worker(order="key", concurrency=10)
    worker.leases(1, [b"0", b"1", b"2"], keys=[b"a", b"a", b"b"])
    first, other = worker.desk.take(lambda: 0.0), worker.desk.take(lambda: 0.0)
    assert (first.value, other.value) == (b"0", b"2")
    first.nack()
    worker.answer()
    assert worker.desk.take(lambda: 0.0) is None
    worker.leases(2, [b"0"], keys=[b"a"])
    again = worker.desk.take(lambda: 5.0)
    assert again.value == b"0"
    again.ack()
    worker.desk.collect(5.0)
    assert worker.desk.take(lambda: 5.0).value == b"1"


@pytest.mark.parametrize("order", ["none", "key"])
async def test_messages_that_reach_a_worker_after_its_end_go_back_at_once(order):
    worker = Worker(order=order)
    worker.desk.is_paused = True
    worker.leases(1, [b"0", b"1"], keys=[b"a", b"a"])
    outcomes = [outcome for _, _, outcome in worker.desk.request(worker.stream, 0.0).outcomes]
    assert [(each.start, each.end, each.verdict) for each in outcomes] == [(0, 2, "release")]


async def test_a_key_does_not_wait_for_a_message_that_another_worker_has_got():
    """It has failed here, and the partition was with another worker meanwhile."""
    worker = Worker(order="key")
    worker.lease(1, keys=[b"a"]).nack()
    worker.answer()
    assert worker.lease(2, keys=[b"a"], start=9) is not None


async def test_a_message_that_comes_again_before_its_failure_is_confirmed_begins_afterwards():
    worker = Worker(order="strict")
    worker.lease(1).nack()
    (sent,) = worker.desk.request(worker.stream, 0.0).outcomes
    assert worker.lease(2) is None
    worker.stream.tier.answered(worker.stream, Settled(sent[0]), 0.0)
    assert worker.desk.take(lambda: 0.0) is not None


async def test_a_priority_without_brokers_holds_up_no_other():
    worker = Worker("high", "normal")
    for tier in worker.desk.tiers:
        tier.has_backlog = True
    high, normal = worker.desk.tiers
    high.lost(high.streams[1], 0.0)
    assert worker.desk.request(normal.streams[1], 0.0).credit == 1


async def test_messages_that_cannot_begin_soon_are_given_back_but_not_by_a_worker_that_gets_on():
    worker = Worker()
    worker.leases(1, [b""] * 600)
    for _ in range(400):
        worker.desk.take(float).ack()
    worker.desk.give_back(0.25)
    assert worker.desk.ready == 200
    worker.desk.take(float)  # and this one takes long
    for step in range(2, 20):
        worker.desk.give_back(0.25 * step)
    assert worker.desk.ready == 0
    outcomes = [outcome for _, _, outcome in worker.desk.request(worker.stream, 5.0).outcomes]
    found = [(each.start, each.end, each.verdict) for each in outcomes]
    assert found == [(0, 400, "ack"), (401, 600, "release")]


@pytest.mark.parametrize("deaths", [0, 2])
async def test_after_a_suspension_prefetched_messages_are_released_and_the_broker_is_pinged(deaths):
    worker = Worker()
    worker.leases(1, [b""] * 3, deaths=deaths)
    worker.desk.inbox.loop.suspended_s = 5.0
    assert worker.desk.take(float) is None
    request = worker.desk.request(worker.stream, 0.0)
    found = [(each.start, each.end, each.verdict, each.is_unstarted) for _, _, each in request.outcomes]
    assert found == [(0, 3, "release", True)]
    worker.stream.confirm(request.ping)
    assert worker.lease(2) is not None


async def test_a_pong_does_not_confirm_the_leases_of_a_subscription_that_has_ended():
    worker = Worker()
    worker.leases(1, [b""] * 2)
    worker.stream.tier.ended(worker.stream, 1, 0.0)
    assert worker.desk.take(float) is not None, "a failover interrupts nothing"
    worker.desk.inbox.loop.now = 5.0
    worker.stream.confirm(5000)
    assert worker.desk.take(float) is None


async def test_a_busy_broker_does_not_keep_others_from_being_asked():
    """Each has a partition with a backlog."""
    worker = Worker()
    tier = worker.stream.tier
    for broker in (2, 3):
        stream = tier.streams[broker] = Stream(tier, broker, 0.0)
        partition = Partition(TopicPartition("jobs", broker), b"%d" % broker * 16, broker=broker, handle=1)
        tier.partitions[partition.topic_id, broker] = stream.partitions[1] = partition
        stream.confirm(1)
    data = bytes(encode_batch([b""], 0).data)
    seen = []
    for number in range(300):
        now = number / 1000
        for stream in tier.streams.values():
            for _ in range(worker.desk.request(stream, now).credit):
                worker.desk.leased(stream, Leased(1, number, 0, 1, 0, data), Now(now, 0))
        while (message := worker.desk.take(float)) is not None:
            seen.append(message.lease.partition.broker)
            message.ack()
    assert min(Counter(seen).values()) > len(seen) / 4
    assert set(Counter(seen)) == {1, 2, 3}


async def test_a_worker_that_ends_lets_brokers_send_no_more():
    worker = Worker()
    assert worker.desk.request(worker.stream, 0.0).credit == 1
    worker.desk.is_paused = True
    worker.desk.give_back(0.1, all_of_them=True)
    request = worker.desk.request(worker.stream, 0.1)
    assert (request.revoke, request.credit) == (True, 0)
    worker.leases(1, [b"on its way"])
    assert worker.stream.credit == 0
    assert not worker.desk.request(worker.stream, 0.1).revoke


async def test_a_message_that_kills_workers_is_handled_alone():
    worker = Worker(concurrency=10)
    worker.leases(1, [b"before"])
    before = worker.desk.take(float)
    worker.leases(2, [b"suspect"], start=1, deaths=2)
    worker.leases(3, [b"after"], start=2)
    assert worker.desk.take(float) is None
    before.ack()
    worker.desk.collect(0.0)
    suspect = worker.desk.take(float)
    assert suspect.value == b"suspect"
    assert worker.desk.take(float) is None
    suspect.nack()
    assert worker.desk.take(float).value == b"after"
    worker.leases(4, [b"suspect"], start=1, deaths=3)
    assert worker.desk.take(float) is None
    assert worker.desk.take(lambda: 30.0).value == b"suspect", "others take too long"


async def test_slow_handlers_get_priorities_by_their_weights():
    """A message that is there already must not come before urgent ones that a broker has."""
    worker = Worker("critical", "normal")
    taken, tickets = Counter(), count(1)

    def ask(now):
        credit = [worker.desk.request(tier.streams[1], now).credit for tier in worker.desk.tiers]
        for index, messages in enumerate(credit):  # which come later
            for ticket in islice(tickets, messages):
                worker.leases(ticket, [b"x"], tier=index, start=ticket, now=Now(now, NOW.ms))

    for number in range(130):
        now = number / 10
        while (message := worker.desk.take(lambda now=now: now)) is None:
            ask(now)
        taken[message.lease.partition.topic_id] += 1
        ask(now + 0.01)
        message.ack()
    assert taken[b"critical"] > 3 * taken[b"normal"] > 0


async def test_a_lease_of_offsets_without_records_does_not_hide_the_next_message():
    """Compaction leaves such offsets, and earlier versions let it work on the topic of a queue."""
    worker = Worker(concurrency=2)
    worker.lease(ticket=1)
    worker.desk.leased(worker.stream, Leased(1, 2, 1, 5, 0, b"", 0.0, 0), NOW)
    assert worker.lease(ticket=3, start=5).offset == 5


async def test_a_cancelled_message_is_taken_out_of_those_that_are_prefetched():
    """Rule Q15."""
    worker = Worker()
    worker.leases(1, [b"a", b"b", b"c"])
    first = worker.desk.take(lambda: 0.0)
    for offset in (0, 1):
        worker.desk.cancel(worker.stream, 1, 1, offset)
    ((_, _, sent),) = worker.desk.request(worker.stream, 0.0).outcomes
    assert (sent.start, sent.end, sent.verdict, sent.is_unstarted) == (1, 2, "release", True)
    last = worker.desk.take(lambda: 0.0)
    assert (first.is_cancelled, last.value, last.is_cancelled, worker.desk.working) == (True, b"c", False, 2)


@pytest.mark.parametrize(
    ("arrives_at", "asks_at", "may_have_run"), [(1.0, 4.9, False), (1.0, 5.0, True), (9.0, 9.0, True)]
)
async def test_a_message_is_fresh_only_while_its_lease_cannot_have_ended(arrives_at, asks_at, may_have_run):
    """The last ping that the broker has answered was sent at 0."""
    worker = Worker()
    message = worker.lease(1, is_fresh=True, now=Now(arrives_at, 0))
    worker.desk.inbox.loop.now = asks_at
    assert message.may_have_run == may_have_run


async def test_a_key_goes_on_only_once_its_acknowledgement_is_sent():
    """Otherwise a death would count against a message that is done (rule Q6), and repeat several."""
    worker = Worker(order="key")
    worker.leases(1, [b"0", b"1"], keys=[b"a"] * 2)
    worker.desk.take(float).ack()
    assert worker.desk.take(float) is None
    worker.answer()
    assert worker.desk.take(float).value == b"1"


@pytest.mark.parametrize(
    ("leased", "now", "may_have_backlog"), [(10, 0.0, True), (9, 0.0, False), (10, HUNGRY_SECONDS, False)]
)
async def test_a_broker_may_have_a_backlog_while_a_top_up_is_in_flight(leased, now, may_have_backlog):
    worker = Worker(concurrency=10)
    worker.stream.is_answered = True
    assert worker.desk.request(worker.stream, 0.0).credit == 10
    worker.desk.asked = 50
    assert worker.desk.request(worker.stream, 0.0).credit == 40
    worker.leases(1, [b"x"] * leased)
    assert worker.desk.may_have_backlog(now) == may_have_backlog
