"""What the lag of a group says of open transactions, when brokers do not tell everything."""

from __future__ import annotations

from typing import Any

import pytest

from millpond._transport.connection.channel import Link
from millpond.admin.groups import HeldUp
from millpond.errors import Forbidden
from millpond.testing import LocalCluster


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_partition_is_called_held_up_although_the_transaction_has_no_name(
    millpond_cluster: LocalCluster, millpond_topic: str, monkeypatch: pytest.MonkeyPatch, is_refused: bool
) -> None:
    """Brokers leave out the ids of other principals, or refuse the list. It is asked for only if needed."""
    topic, call, asked = millpond_topic, Link.call, []

    async def tell_less(self: Link, service: Any, method: str, *others: Any, **named: Any) -> Any:
        answer = await call(self, service, method, *others, **named)
        if (service.name, method) == ("TransactionService", "List"):
            asked.append(method)
            if is_refused:
                raise Forbidden(principal="ann", operation="read", resource="the cluster")
            del answer.ids[:]
        return answer

    monkeypatch.setattr(Link, "call", tell_less)
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(topic, partitions=2)
        async with client.producer(transactional_id=topic) as producer:
            async with producer.transaction():
                await producer.send(topic, b"a", partition=0)
            async with client.consumer(topic, group=topic, stop="end") as consumer:
                assert [record.value async for record in consumer] == [b"a"]
            assert [each.held_up for each in (await client.admin.describe_group(topic)).offsets] == [None] * 2
            assert not asked
            async with producer.transaction():
                await producer.send(topic, b"b", partition=1)
                free, held = (await client.admin.describe_group(topic)).offsets
    assert free.held_up is None
    assert held.held_up is not None
    assert held.held_up == HeldUp(offset=0, seconds=held.held_up.seconds)
    assert (held.held_up.seconds is None) == is_refused
    assert len(asked) == 1
