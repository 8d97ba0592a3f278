"""What a follower makes of the messages of its leader."""

from __future__ import annotations

import pytest

from tests.support.fakes.brokers import brokers

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("log_start", [0, 1])
async def test_a_follower_adopts_a_plausible_log_start(log_start: int) -> None:
    async with brokers() as cluster:
        await cluster.create()
        await cluster.send(b"0")
        await cluster.settled()
        node = next(node for node in cluster.nodes.values() if node is not cluster.leader())
        following = node.partition().following
        assert following is not None
        assert following._limit_deletion(log_start, node.log()) == log_start
