"""A consumer that prefers its own rack: the leader is asked first, and after each change of the leader."""

from __future__ import annotations

from millpond._core.cluster_view import BrokerView, ClusterView, PartitionView, TopicView
from millpond._core.consumer.cursor import FetchAsk, FetchedPart, FetcherSession
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.nearest import AGAIN_SECONDS
from millpond.wire.errors import NotLeader
from millpond.wire.records.record import TopicPartition
from tests.support.fakes.leader import TOPIC_ID, placed

KEY = TopicPartition("t", 0)


def view(*, leader: int = 1, epoch: int = 0, isr: tuple[int, ...] = (1, 2, 3)) -> ClusterView:
    """Broker 1 is in rack a, 2 in b, and 3 in c."""
    partition = PartitionView(0, leader, epoch, epoch, (1, 2, 3), isr, ())
    brokers = {
        number: BrokerView(number, f"b{number}:7070", rack, "running", 1, "1")
        for number, rack in zip((1, 2, 3), "abc", strict=True)
    }
    return ClusterView(b"c", epoch, leader, brokers, {"t": TopicView("t", TOPIC_ID, (partition,), 3, 2, {})})


def reader(rack: str = "b") -> Fetcher:
    made = Fetcher(buffer_bytes=1 << 20, on_gap="warn", jitter=lambda: 0.0, rack=rack)
    made.add(KEY, TOPIC_ID, 0)
    return made


def asked(made: Fetcher, session: FetcherSession, now: float = 0.0) -> FetchAsk:
    ask = made.take_request(session, now)
    assert ask is not None
    return ask


def told(offset: int, high_watermark: int, handle: int = 1) -> FetchedPart:
    """A record at this offset."""
    return FetchedPart(handle, bytes(placed([b"v"], offset).data), high_watermark, 0, None)


def test_it_reads_from_its_rack_once_the_leader_has_served_it() -> None:
    made = reader()
    (at_leader,) = made.plan(view(), 0.0)
    (start,) = asked(made, at_leader).start
    assert (at_leader.broker, start.follows) == (1, None)
    made.received(at_leader, [told(0, 5)], 0.0)
    assert made.replan
    (nearby,) = made.plan(view(), 0.0)
    (start,) = asked(made, nearby).start
    assert (nearby.broker, start.offset, start.follows, start.leader_epoch) == (2, 1, 0, None)
    made.received(nearby, [told(1, 2)], 0.0)
    cursor = made.cursors[KEY]
    assert (cursor.fetch_offset, cursor.high_watermark) == (2, 5), "nothing goes back"


def test_a_new_leader_is_asked_before_another_follower() -> None:
    """It may lack what was read."""
    made = reader()
    made.received(made.plan(view(), 0.0)[0], [told(0, 1)], 0.0)
    (nearby,) = made.plan(view(), 0.0)
    made.received(nearby, [told(1, 2)], 0.0)
    (at_leader,) = made.plan(view(leader=3, epoch=1), 1.0)
    (start,) = asked(made, at_leader, 1.0).start
    assert (at_leader.broker, start.offset, start.follows, start.leader_epoch) == (3, 2, None, 0)


def test_where_no_follower_serves_it_the_leader_does_for_a_while() -> None:
    made = reader()
    made.received(made.plan(view(), 0.0)[0], [told(0, 1)], 0.0)
    (nearby,) = made.plan(view(), 0.0)
    refusal = FetchedPart(1, b"", 0, 0, NotLeader(topic="t", partition=0))
    made.received(nearby, [refusal], 1.0)
    (at_leader,) = made.plan(view(), 1.0)
    assert at_leader.broker == 1
    assert made.lasting_error(1.0, 0.0) is None, "that is no error"
    assert made.retry_at() == 1.0 + AGAIN_SECONDS
    (nearby,) = made.plan(view(), 1.0 + AGAIN_SECONDS)
    assert nearby.broker == 2


def test_a_replica_that_is_not_in_sync_is_not_read() -> None:
    made = reader()
    made.received(made.plan(view(), 0.0)[0], [told(0, 1)], 0.0)
    assert made.plan(view(isr=(1, 3)), 0.0) == []
    assert made.plan(view(), 0.0)[0].broker == 2
    assert made.plan(view(isr=(1, 3)), 0.0)[0].broker == 1


def test_without_a_replica_in_its_rack_it_stays_with_the_leader() -> None:
    made = reader("elsewhere")
    made.received(made.plan(view(), 0.0)[0], [told(0, 1)], 0.0)
    assert made.plan(view(), 0.0) == []
