"""Which earlier batch the gateway tells a leader of."""

from __future__ import annotations

import struct

import pytest
from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.sequences import PARTITIONS_MAX, UnwrittenBatches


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
