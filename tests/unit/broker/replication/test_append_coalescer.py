"""Batches that share a write are deduplicated like any others (rule 17)."""

from unittest.mock import Mock

import pytest

from millpond.wire.records.batch import Producer
from millpond_broker.core.metadata.commands import CreateTopic
from millpond_broker.replication.append_coalescer import AppendCoalescer
from tests.support.builders.storage import batch
from tests.support.fakes.brokers import TOPIC, brokers

pytestmark = pytest.mark.virtual_time

RETRIED = bytes(batch(b"retried", producer=Producer(1, 0, 0)).data)
OTHER = bytes(batch(b"other", producer=Producer(2, 0, 0)).data)


@pytest.mark.parametrize(
    "writes",
    [[[RETRIED], [OTHER, RETRIED]], [[RETRIED, OTHER, RETRIED]]],
    ids=["after the original", "with the original"],
)
async def test_a_coalesced_retry_is_not_appended_again(writes):
    async with brokers() as cluster:
        cluster.propose(CreateTopic(TOPIC, "t", 1, 1, (), ((1,),)))
        await cluster.led()
        partition = cluster.nodes[1].partition()
        coalescer, sender = AppendCoalescer(cluster.nodes[1].partitions.rounds), Mock()
        coalescer.has_begun(partition)
        for batches in writes:
            for data in batches:
                coalescer.add(partition, data, sender)
            coalescer.append_now(partition)

        outcomes = [call.args[1] for call in sender.note_append.call_args_list]
        assert [each.base_offset for each in outcomes] == [0, 1, 0]
        assert [each.is_duplicate for each in outcomes] == [False, False, True]
        assert partition.log.log_end == 2
