"""What a consumer in a group has finished with, and when it gives partitions up."""

from __future__ import annotations

from millpond._core.consumer.assignment import InHand
from millpond._core.consumer.record_batch import Reading
from millpond._serde.serdes import decode_with
from millpond.wire.errors import DeserializationError
from tests.support.fakes.leader import TOPIC_ID
from tests.unit.sdk.core.consumer.reading import Consumer


def test_a_record_is_finished_when_the_next_is_asked_for():
    consumer = Consumer()
    consumer.table.deal(0, 0, [b"a", b"b"])
    consumer.table.deal(1, 0, [b"c"])
    assert consumer.commits() == {}
    assert consumer.take() == b"a"
    assert consumer.commits() == {}
    assert consumer.take() == b"b"
    assert consumer.commits() == {0: 1}
    assert consumer.take() == b"c"
    assert consumer.commits() == {0: 2}
    consumer.assignment.asked()
    assert consumer.commits() == {0: 2, 1: 1}


def test_records_that_are_taken_without_asking_count_too():
    """Most are: the program is only interrupted after many."""
    consumer = Consumer()
    consumer.table.deal(0, 0, [b"a", b"b", b"c"])
    consumer.take()
    consumer.table.hand.at += 2
    assert consumer.commits() == {0: 2}


def test_a_partition_is_free_when_nothing_of_it_is_in_hand():
    """Rule G4: the rest of its batch is not handed out."""
    consumer = Consumer()
    consumer.table.deal(0, 0, [b"a", b"b"])
    consumer.table.deal(1, 0, [b"c"])
    assert consumer.take() == b"a"
    assert consumer.revoke(1) == [1]
    assert consumer.revoke(0) == [1]
    assert consumer.interruptions == 2
    consumer.assignment.asked()
    assert consumer.assignment.free == [(TOPIC_ID, 1), (TOPIC_ID, 0)]
    assert not consumer.table.hand.load(0.0)
    consumer.assignment.release(consumer.assignment.free, lambda _: None)
    assert (consumer.committed, consumer.released) == ({0: 1}, [1, 0])


def test_nothing_of_a_lost_partition_is_committed():
    consumer = Consumer()
    consumer.table.deal(0, 0, [b"a", b"b"])
    consumer.take()
    consumer.assignment.lose([(TOPIC_ID, 0)])
    consumer.assignment.asked()
    assert consumer.commits() == {}
    assert not consumer.table.hand.load(0.0)


def test_records_finished_after_their_partition_was_lost_are_remembered_for_its_return():
    consumer = Consumer()
    partition = (TOPIC_ID, 0)
    consumer.table.deal(0, 0, [b"a", b"b", b"c"])
    consumer.take()
    consumer.take()
    consumer.assignment.lose([partition], is_fenced=True)
    assert consumer.assignment.has_dropped_in_hand
    consumer.assignment.asked()
    assert not consumer.assignment.has_dropped_in_hand
    assert consumer.assignment.take_missed()
    dropped = consumer.assignment.take_dropped(partition)
    assert dropped is not None
    assert dropped.next_offset == 2
    assert consumer.assignment.take_dropped(partition) is None


def test_a_record_that_could_not_be_read_counts_once_the_program_goes_on():
    """An error that ends the program must not skip it."""
    consumer = Consumer(Reading(None, decode_with(int, "value_deserializer"), deliver_bad=False))
    consumer.table.deal(0, 0, [b"1", b"x", b"3"])
    assert consumer.take() == 1
    consumer.assignment.asked()
    try:
        consumer.table.hand.load(0.0)
    except DeserializationError:
        consumer.assignment.touch()
        consumer.assignment.handed_out(InHand.ALL)
    assert consumer.commits() == {0: 1}
    consumer.assignment.asked()
    assert consumer.commits() == {0: 2}


def test_a_position_that_was_set_back_is_committed():
    consumer = Consumer()
    consumer.table.deal(0, 0, [b"a", b"b"])
    consumer.take()
    consumer.take()
    assert consumer.commits() == {0: 1}
    cursor = consumer.table.cursors[0]
    consumer.table.fetcher.seek(cursor.key, 0)
    consumer.table.hand.moved(cursor)
    consumer.assignment.moved(cursor)
    assert consumer.commits() == {0: 0}
