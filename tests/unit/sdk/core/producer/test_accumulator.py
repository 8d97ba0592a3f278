"""Records in: partitions, batches and the buffer's books; and what a queue does with batches one by one."""

from __future__ import annotations

import math
from collections.abc import Iterator
from types import MappingProxyType
from unittest.mock import Mock

import pytest

from millpond._core.cluster_view import BrokerView, ClusterView, PartitionView, TopicView
from millpond._core.producer.accumulator import (
    STICKY_SECONDS,
    Accumulator,
    AccumulatorOptions,
    Preferred,
    RoomWaiter,
    TopicIntake,
)
from millpond._core.producer.batch import BatchState, PendingBatch, UnawaitedFailures
from millpond._core.producer.partition_queue import SEQUENCE_MODULUS, Identity, PartitionQueue
from millpond.errors import (
    BrokerNotReady,
    BufferFull,
    DeliveryTimeout,
    NotEnoughReplicas,
    Outcome,
    OutOfOrderSequence,
    RecordTooLarge,
    StorageFull,
)
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.records.compression import Codec
from millpond.wire.records.record import NO_HEADERS, Headers


class Clock:
    now = 100.0
    ticks = 0

    def tick(self) -> tuple[float, int]:
        self.ticks += 1
        return self.now, int(self.now * 1000)


def cluster(config: dict[str, str]) -> ClusterView:
    parts = tuple(PartitionView(number, 1, 0, 0, (1,), (1,), ()) for number in range(3))
    topic = TopicView("t", b"t" * 16, parts, 1, 1, config)
    broker = BrokerView(1, "b:1", "", "running", 1, "0")
    return ClusterView(b"c" * 16, 1, 1, MappingProxyType({1: broker}), MappingProxyType({"t": topic}))


def intake(
    clock: Clock,
    *,
    batch_bytes: int = 1000,
    buffer_bytes: int = 10_000,
    linger: float | None = None,
    **config: str,
) -> TopicIntake:
    turns = iter(range(1_000_000))
    accumulator = Accumulator(
        AccumulatorOptions(batch_bytes=batch_bytes, buffer_bytes=buffer_bytes, linger=linger),
        begin_tick=clock.tick,
        choose=lambda count: next(turns) % count,
    )
    view = cluster(config)
    made = TopicIntake(accumulator, view.topics["t"])
    made.follow(view.topics["t"], view)
    return made


def add(topic: TopicIntake, value: bytes = b"v", key: bytes | None = None) -> tuple[PendingBatch, int]:
    return topic.add(value, key, NO_HEADERS, None, None)


def books(topic: TopicIntake) -> int:
    accumulator = topic.accumulator
    return accumulator.free_bytes + sum(batch.leased for batch in accumulator.unsettled.values())


def test_records_without_a_key_stay_together_until_their_batch_is_closed() -> None:
    topic = intake(Clock(), batch_bytes=200)
    queues = [add(topic, b"x" * 20)[0].queue.partition for _ in range(12)]
    assert queues == [0] * 4 + [1] * 4 + [2] * 4


def test_records_without_a_key_stay_for_a_moment_where_a_batch_is_under_way() -> None:
    """Those that come soon leave together; the others go everywhere."""
    clock = Clock()
    topic = intake(clock)

    def send() -> PendingBatch:
        batch, _ = add(topic)
        topic.accumulator.end_tick()
        batch.queue.close_open()
        return batch

    def deliver(batch: PendingBatch) -> None:
        if not batch.queue.in_flight:
            batch.queue.begin(Identity(1, batch.number))
        batch.queue.sequence(batch)

    first = send()
    deliver(first)
    second = send()
    assert second.queue is first.queue
    clock.now += 1.01 * STICKY_SECONDS
    assert send().queue is not first.queue, "others have their turn"
    clock.now += STICKY_SECONDS
    topic = intake(clock)
    assert [send().queue.partition for _ in range(3)] == [0, 1, 2], "nothing is under way"


@pytest.mark.parametrize(("linger", "records"), [(None, 2), (0.5, 9)])
def test_a_turn_lasts_as_long_as_its_batch_lingers(linger: float | None, records: int) -> None:
    clock = Clock()
    topic = intake(clock, linger=linger)
    first, _ = add(topic)
    first.queue.confirmed = True
    for _ in range(records):
        topic.accumulator.end_tick()
        clock.now += 0.06
        add(topic)
    assert len(first) == records


def test_all_records_of_a_tick_share_one_timestamp() -> None:
    clock = Clock()
    topic = intake(clock)
    first, _ = add(topic)
    add(topic)
    assert clock.ticks == 1
    topic.accumulator.end_tick()
    clock.now += 0.5
    again, index = add(topic)
    assert (again, index, clock.ticks) == (first, 2, 2)
    topic.accumulator.end_tick()
    topic.close(first.queue)
    decoded = decode_batch(parse_batch(first.encode(Codec.NONE)))
    assert list(decoded.timestamps) == [100_000, 100_000, 100_500]


def test_later_records_begin_a_tick_after_a_signal_handler_has_sent_during_cooling() -> None:
    clock = Clock()
    topic = intake(clock)

    class Interrupted(dict[TopicIntake, None]):
        def __iter__(self) -> Iterator[TopicIntake]:
            return iter([*super().__iter__(), handler])

    handler = Mock(_release_reservations=lambda: topic.add(b"signal", None, NO_HEADERS, 1, None))
    topic.add(b"first", None, NO_HEADERS, 0, None)
    topic.accumulator.reserving_topics = Interrupted(topic.accumulator.reserving_topics)
    topic.accumulator.release_reservations()
    for ticks in 2, 3, 4:
        topic.accumulator.end_tick()
        topic.add(b"later", None, NO_HEADERS, 2, None)
        assert clock.ticks == ticks


def test_a_batch_that_a_signal_handler_opens_during_a_send_stays_in_its_queue() -> None:
    topic = intake(Clock())
    accumulator = topic.accumulator
    new_batch = accumulator.new_batch

    def interrupted(queue: PartitionQueue, patience_s: float) -> PendingBatch:
        del accumulator.new_batch
        topic.add(b"signal", None, NO_HEADERS, 0, None)
        return new_batch(queue, patience_s)

    vars(accumulator)["new_batch"] = interrupted
    batch, _ = topic.add(b"interrupted", None, NO_HEADERS, 0, None)
    assert [*batch.queue.ready, batch.queue.open] == [*accumulator.unsettled.values()]
    assert [len(each) for each in accumulator.unsettled.values()] == [1, 1]


def test_leased_and_free_bytes_always_add_up_to_the_buffer() -> None:
    topic = intake(Clock())
    batch, _ = add(topic)
    assert (topic.hot, books(topic)) == (None, 10_000)
    add(topic)
    assert topic.hot is batch
    assert batch.left > 0
    assert topic.accumulator.used_bytes == batch.size_bytes
    assert books(topic) == 10_000
    topic.accumulator.end_tick()
    assert batch.left == 0
    assert books(topic) == 10_000
    assert topic.accumulator.free_bytes == 10_000 - batch.size_bytes


def test_a_full_buffer_refuses_and_changes_nothing() -> None:
    topic = intake(Clock(), buffer_bytes=300)
    for _ in range(2):
        add(topic, b"x" * 100)
    with pytest.raises(BufferFull):
        add(topic, b"x" * 100, key=b"k")
    assert books(topic) == 300
    assert all(topic.accumulator.unsettled[number] for number in topic.accumulator.unsettled), "none is empty"
    with pytest.raises(RecordTooLarge):
        add(topic, b"x" * 300)


def test_records_of_all_kinds_share_a_batch() -> None:
    topic = intake(Clock())
    batch, _ = topic.add(b"a", None, NO_HEADERS, 0, None)
    topic.add(b"b", b"k", Headers({"h": b"1"}), 0, 5)
    topic.add(None, None, NO_HEADERS, 0, None)
    topic.close(batch.queue)
    decoded = decode_batch(parse_batch(batch.encode(Codec.NONE)))
    assert decoded.values == [b"a", b"b", None]
    assert decoded.keys == [None, b"k", None]
    assert list(decoded.timestamps) == [100_000, 5, 100_000] == batch.timestamps()
    assert [batch.timestamp(index) for index in range(3)] == batch.timestamps()


def test_a_hot_batch_never_takes_what_the_topic_would_refuse() -> None:
    topic = intake(Clock(), record_bytes_max="500")
    add(topic)
    add(topic)
    with pytest.raises(RecordTooLarge):
        add(topic, bytes(501))
    assert add(topic, bytes(500))[1] == 2


@pytest.mark.parametrize("key", [None, b"k"])
def test_a_batch_that_was_closed_within_the_tick_takes_no_more_records(key: bytes | None) -> None:
    topic = intake(Clock())
    add(topic, key=key)
    first, _ = add(topic, key=key)
    first.queue.close_open()
    assert add(topic, key=key)[0] is not first


def test_a_hot_batch_takes_no_room_ahead_of_a_waiter() -> None:
    topic = intake(Clock(), buffer_bytes=1000)
    add(topic, key=b"k")
    add(topic, key=b"k")
    topic.accumulator.wait_for_room(1000, lambda: None)
    with pytest.raises(BufferFull):
        add(topic, key=b"k")


def test_a_record_with_a_partition_pins_a_batch_of_the_same_tick() -> None:
    topic = intake(Clock())
    for _ in range(2):
        batch, _ = topic.add(b"v", None, NO_HEADERS, Preferred(lambda *_: 0), None)
    topic.add(b"v", None, NO_HEADERS, 0, None)
    assert batch.patience_s == math.inf


def test_a_record_with_granted_room_uses_no_lease() -> None:
    topic = intake(Clock())
    size = topic.measure(b"v", None, NO_HEADERS)
    assert topic.accumulator.take_room(size)
    add(topic)
    add(topic)
    topic.add(b"v", None, NO_HEADERS, None, None, granted_bytes=size)
    assert books(topic) == 10_000


def test_leases_of_other_partitions_never_make_the_buffer_full() -> None:
    topic = intake(Clock(), buffer_bytes=1000)
    for partition in [1, 1, 2, 2] + [0] * 36:
        topic.add(b"v", None, NO_HEADERS, partition, None)
    assert (topic.accumulator.free_bytes, books(topic)) == (0, 1000)


def test_an_old_open_batch_takes_no_young_records() -> None:
    clock = Clock()
    topic = intake(clock)
    first, _ = topic.add(b"v", None, NO_HEADERS, 0, None)
    topic.accumulator.end_tick()
    clock.now += 1.5
    second, _ = topic.add(b"v", None, NO_HEADERS, 0, None)
    assert second is not first
    assert second.deadline > first.deadline


def test_waiters_for_room_are_served_in_order() -> None:
    topic = intake(Clock(), buffer_bytes=1000)
    accumulator = topic.accumulator
    assert accumulator.take_room(1000)
    served: list[str] = []
    accumulator.wait_for_room(600, lambda: served.append("large"))
    accumulator.wait_for_room(100, lambda: served.append("small"))
    accumulator.give_room(500)
    assert served == [], "the small one does not overtake"
    accumulator.give_room(500)
    assert served == ["large", "small"]
    assert accumulator.free_bytes == 300


@pytest.mark.parametrize("is_granted", [False, True], ids=["waiting", "in-its-turn"])
def test_an_interrupted_wait_for_room_leaves_no_room_taken(is_granted: bool) -> None:
    accumulator = intake(Clock(), buffer_bytes=1000).accumulator
    first = accumulator.wait_for_room(1000, lambda: None)
    interrupted = RoomWaiter(600, lambda: None, only_notify=False)
    accumulator.join(interrupted)
    if is_granted:
        accumulator.leave(first)
    assert interrupted.granted == is_granted
    for _ in range(2):  # an interrupt of this has it done anew
        accumulator.abandon(interrupted)
    assert not accumulator.crowded
    if not is_granted:
        assert accumulator.free_bytes == 0, "all of it is the first one's"
        accumulator.leave(first)
    assert accumulator.free_bytes == 1000


def test_an_interrupted_waiter_does_not_affect_room_granted_to_others() -> None:
    accumulator = intake(Clock(), buffer_bytes=1000).accumulator
    other = accumulator.wait_for_room(300, lambda: None)
    assert other.granted
    accumulator.abandon(RoomWaiter(600, lambda: None, only_notify=False))
    assert accumulator.free_bytes == 700
    accumulator.leave(other)
    assert accumulator.free_bytes == 1000


# --- queues -----------------------------------------------------------------------------------------------


def _drop(batch: PendingBatch, base_offset: int, error: Exception | None) -> None:
    batch.settle(base_offset, error)  # type: ignore[arg-type]  # a test's errors are ours


def queue_with(batches: int) -> tuple[PartitionQueue, list[PendingBatch]]:
    """A queue whose broker knows it, with that many batches sent."""
    queue = PartitionQueue("t", b"t" * 16, 0, _drop)
    made = []
    queue.begin(Identity(7, 0))
    queue.confirmed = True
    for number in range(batches):
        batch = PendingBatch(queue, number, 0.0, 1.0)
        batch.fields += b"v", None, NO_HEADERS, 1
        queue.open = batch
        queue.close_open()
        queue.sequence(batch)
        queue.sent(batch, number)
        made.append(batch)
    return queue, made


def refused_out_of_order() -> OutOfOrderSequence:
    return OutOfOrderSequence(producer_id=7, sequence=1, expected=0)


def test_a_retry_keeps_its_sequence_and_goes_before_what_follows() -> None:
    """Rule 19."""
    queue, (first, second) = queue_with(2)
    queue.refused(first, StorageFull(path="/"))
    queue.refused(second, refused_out_of_order())
    assert (first.state, second.state) == (BatchState.WAITING, BatchState.WAITING)
    assert queue.next_retry() is first
    assert (first.base_sequence, second.base_sequence) == (0, 1)
    assert not queue.can_send_new_batch(5)


def test_behind_a_hole_a_batch_gets_another_sequence_only_if_it_is_nowhere() -> None:
    queue, (first, second, third) = queue_with(3)
    queue.unanswered(second)
    queue.sent(second, 9)
    queue.refused(first, RecordTooLarge(size_bytes=2, limit_bytes=1))
    assert queue.holed
    queue.refused(second, refused_out_of_order())
    assert second.settled, "its first attempt may be in the log yet"
    assert isinstance(second.error, BrokerNotReady), "no acknowledged record was lost"
    assert second.error.outcome is Outcome.UNKNOWN
    queue.refused(third, refused_out_of_order())
    assert not third.settled
    assert (list(queue.ready), queue.identity, queue.retired) == ([third], None, Identity(7, 0))


def resent_after_a_timeout() -> tuple[PartitionQueue, list[PendingBatch]]:
    """Three batches got no response. The first has timed out, and the others were sent again."""
    queue, batches = queue_with(3)
    for batch in batches:
        queue.unanswered(batch)
    queue.give_up(batches[0], DeliveryTimeout(timeout=1.0))
    for batch in batches[1:]:
        queue.sent(batch, 9)
    return queue, batches


def test_batches_behind_one_that_timed_out_time_out_too_and_are_not_renumbered() -> None:
    """Rule 19."""
    queue, (_, *later) = resent_after_a_timeout()
    for batch in later:
        queue.refused(batch, refused_out_of_order())
        assert isinstance(batch.error, DeliveryTimeout)
        assert (batch.error.retriable, batch.error.outcome, batch.error.timeout) == (True, Outcome.UNKNOWN, 1)
    assert queue.idle
    assert queue.last_error is None


def test_a_lost_batch_is_reported_even_if_another_one_has_timed_out() -> None:
    """Rule 19. The broker expects a batch that was acknowledged before these."""
    queue, (_, second, _) = resent_after_a_timeout()
    queue.refused(second, OutOfOrderSequence(producer_id=7, sequence=1, expected=SEQUENCE_MODULUS - 1))
    assert isinstance(second.error, OutOfOrderSequence)


def test_a_lost_batch_behind_one_that_timed_out_is_reported() -> None:
    """Rule 19."""
    queue, (_, second, third) = resent_after_a_timeout()
    queue.acked(second, 11)
    queue.refused(third, refused_out_of_order())
    assert isinstance(third.error, OutOfOrderSequence)


def test_a_batch_that_only_waits_for_an_earlier_one_names_the_error_of_that_one() -> None:
    queue, (first, second) = queue_with(2)
    queue.broker = 1
    queue.refused(first, StorageFull(path="/"))
    queue.refused(second, refused_out_of_order())
    assert isinstance(second.late(1.0).__cause__, StorageFull)


def test_a_batch_given_up_and_acknowledged_all_the_same_leaves_no_hole() -> None:
    queue, (first, second) = queue_with(2)
    queue.give_up(first, DeliveryTimeout(timeout=1.0))
    assert not queue.holed
    queue.acked(first, 10)
    queue.acked(second, 11)
    assert (queue.holed, len(queue.in_flight)) == (False, 0)
    assert isinstance(first.error, DeliveryTimeout)


def test_five_are_in_flight_counted_from_the_oldest_that_is_unsettled() -> None:
    """Rule 16: a broker remembers five."""
    queue, batches = queue_with(5)
    for batch in batches[1:]:
        queue.acked(batch, 1)
    assert not queue.can_send_new_batch(5)
    queue.acked(batches[0], 0)
    assert queue.can_send_new_batch(5)


def test_a_producer_that_the_broker_may_not_know_sends_one_batch_at_first() -> None:
    """Rule 18: an unknown producer id accepts any sequence."""
    queue, _ = queue_with(1)
    queue.confirmed = False
    assert not queue.can_send_new_batch(5)


def test_an_outcome_once_unknown_stays_unknown() -> None:
    """Rule 8."""
    queue, (batch,) = queue_with(1)
    queue.unanswered(batch)
    queue.sent(batch, 2)
    queue.refused(batch, NotEnoughReplicas(topic="t", partition=0, in_sync=1, needed=2))
    assert batch.unknown
    assert batch.state is BatchState.WAITING


def test_failures_are_counted_until_they_are_awaited() -> None:
    queue, (batch,) = queue_with(1)
    batch.count = 3
    batch.claim(0)
    batch.settle(-1, DeliveryTimeout(timeout=1.0, outcome=Outcome.UNKNOWN))
    tally = UnawaitedFailures()
    tally.add(batch)
    assert tally.count == 2
    batch.claim(1)
    assert tally.count == 1
    batch.unclaim(1)
    assert tally.count == 2
    assert isinstance(tally.first(), DeliveryTimeout)
    assert tally.first() is not batch.error, "each is raised by itself"
    assert queue.partition == 0


def test_room_for_a_waiter_that_is_gone_comes_back_at_the_next_recount() -> None:
    """A second interrupt can keep a thread from abandoning its waiter."""
    accumulator = intake(Clock()).accumulator
    accumulator.wait_for_room(29, lambda: None)
    assert accumulator.free_bytes == 10_000 - 29
    accumulator.recount()
    assert accumulator.free_bytes == 10_000


def test_a_record_that_does_not_wait_leaves_the_room_to_one_that_does() -> None:
    topic = intake(Clock(), buffer_bytes=1000)
    accumulator = topic.accumulator
    assert accumulator.take_room(1000)
    large = accumulator.wait_for_room(900, lambda: None)
    accumulator.give_room(500)
    with pytest.raises(BufferFull):
        topic.add(b"small", None, NO_HEADERS, 0, None)
    accumulator.give_room(400)
    assert large.granted


def test_who_was_told_of_room_can_take_it_once_while_others_wait() -> None:
    accumulator = intake(Clock(), buffer_bytes=1000).accumulator
    assert accumulator.take_room(1000)
    assert not accumulator.take_room(100)
    told = accumulator.wait_for_room(None, lambda: None)
    accumulator.wait_for_room(900, lambda: None)
    accumulator.give_room(500)
    assert told.granted
    assert [accumulator.take_room(100) for _ in range(2)] == [True, False]
