"""How often a worker tries a leader that fails."""

from types import SimpleNamespace

import pytest

from tests.unit.sdk.core.worker.workers import Worker


def plan(tier, now, epoch=1):
    topic = SimpleNamespace(topic_id=b"normal", partitions=[SimpleNamespace(leader_epoch=epoch)])
    view = SimpleNamespace(topics={"jobs": topic}, leader=lambda *_: SimpleNamespace(id=1))
    return tier.plan(view, {"jobs": False}, now)


@pytest.mark.parametrize(("holds", "longest"), [(False, 4.5), (True, 0.375)])
async def test_pauses_grow_but_a_new_leader_is_tried_at_once(holds, longest):
    worker, now, pauses = Worker(), 0.0, []
    tier, partition = worker.stream.tier, worker.stream.partitions[1]
    if holds:
        worker.lease(ticket=1)
    for _ in range(12):
        tier.lost(tier.streams[1], now, 0.5)
        pauses.append(partition.retry_at - now)
        now = partition.retry_at
        assert plan(tier, now)
    assert (pauses[0], pauses[-1]) == pytest.approx((0.15, longest))
    tier.lost(tier.streams[1], now)
    assert not plan(tier, now + 0.2)
    assert plan(tier, now + 0.2, epoch=2)
    tier.lost(tier.streams[1], now + 0.2)
    assert partition.retry_at == pytest.approx(now + 0.3)
