"""What a follower makes of the messages of its leader."""

from __future__ import annotations

import pytest

from millpond_broker.core.replication.messages import Push
from tests.support.fakes.brokers import brokers

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("log_start", [0, 1])
async def test_a_push_that_is_followed_as_it_is_is_not_copied(log_start: int) -> None:
    async with brokers() as cluster:
        await cluster.create()
        await cluster.send(b"0")
        await cluster.settled()
        node = next(node for node in cluster.nodes.values() if node is not cluster.leader())
        following = node.partition().following
        assert following is not None
        push = Push(following.leader_epoch, 1, from_offset=1, high_watermark=1, log_start=log_start)
        assert following._limit_deletion(push, node.log()) is push
