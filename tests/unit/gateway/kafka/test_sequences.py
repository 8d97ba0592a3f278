"""Which earlier batch the gateway tells a leader of."""

from __future__ import annotations

import struct

import pytest
from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.sequences import LATER_MAX, PARTITIONS_MAX, UnwrittenBatches


def numbered(sequence, epoch=0):
    return struct.pack(">43xqhi", 7, epoch, sequence)


@pytest.mark.parametrize(
    ("code", "follows"),
    [(ErrorCode.none, None), (ErrorCode.message_too_large, None), (ErrorCode.not_enough_replicas, 4)],
)
def test_a_batch_waits_only_for_one_that_will_be_sent_again(code, follows):
    batches = UnwrittenBatches()
    assert [batches.arrived("p", numbered(each)) for each in (5, 4, 5, 4)] == [None, None, 4, None]
    batches.answered("p", numbered(4), code)
    assert batches.arrived("p", numbered(5)) == follows
    assert batches.arrived("p", numbered(6, epoch=1)) is None


def test_sequence_numbers_wrap_and_the_oldest_partition_is_forgotten():
    batches, last = UnwrittenBatches(), 2**31 - 1
    for partition in range(PARTITIONS_MAX + 1):
        batches.arrived(partition, numbered(last))
    assert [batches.arrived(partition, numbered(0)) for partition in (1, 0)] == [last, None]


def test_a_batch_that_was_retried_over_another_connection_is_not_awaited_for_ever():
    batches = UnwrittenBatches()
    assert [batches.arrived("p", numbered(each)) for each in (0, 900, 901, 900)] == [None, 0, 0, None]


GAP, RETRY = ErrorCode.out_of_order_sequence_number, ErrorCode.not_leader_or_follower


@pytest.mark.parametrize(
    "events",
    [
        ["1", "2", (1, RETRY)],
        ["1", "2"],
        ["0", "1", "2", (0, ErrorCode.none), (1, RETRY)],
        ["0", "1", (0, ErrorCode.none), "2", (1, RETRY)],
        ["0", "1", (0, ErrorCode.none), "2"],
        ["0", "1", "2", (1, RETRY), (0, ErrorCode.none)],
    ],
    ids=str,
)
def test_a_batch_behind_one_that_a_dead_leader_has_is_retried_and_not_told_of_a_gap(events):
    batches = UnwrittenBatches()
    for event in events:
        if isinstance(event, str):
            batches.arrived("p", numbered(int(event)))
        else:
            batches.answered("p", numbered(event[0]), event[1])
    assert batches.answered("p", numbered(2), GAP) is RETRY


@pytest.mark.parametrize("code", [ErrorCode.none, ErrorCode.message_too_large, GAP])
def test_a_gap_is_told_if_no_earlier_batch_can_close_it(code):
    batches = UnwrittenBatches()
    for sequence in (1, 5):
        batches.arrived("p", numbered(sequence))
    assert batches.answered("p", numbered(1), code) is code
    assert batches.answered("p", numbered(5), GAP) is GAP


def test_only_so_many_later_batches_are_remembered():
    batches = UnwrittenBatches()
    for sequence in range(LATER_MAX + 10):
        batches.arrived("p", numbered(sequence))
    batches.answered("p", numbered(LATER_MAX), ErrorCode.none)
    assert batches.arrived("p", numbered(1000)) is None
