"""A partition that was removed from its broker stays closed."""

import pytest

from millpond.wire.errors import StorageFull
from millpond_broker.core.metadata.commands import CreateTopic, DeleteTopic
from millpond_broker.replication.partition import State
from tests.support.fakes.brokers import TOPIC, brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_work_on_a_log_that_fails_after_its_topic_was_deleted_changes_nothing():
    async with brokers() as cluster:
        cluster.propose(CreateTopic(TOPIC, "t", 1, 1, (), ((1,),)))
        await cluster.led()
        partition = cluster.nodes[1].partition()
        cluster.propose(DeleteTopic(TOPIC))
        await until(lambda: partition.state is State.CLOSED)
        partition.fail(StorageFull(path="t-0"))
        assert partition.state is State.CLOSED
