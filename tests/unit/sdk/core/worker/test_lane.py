"""How often a worker tries a leader that fails."""

from types import SimpleNamespace

import pytest

from tests.unit.sdk.core.worker.workers import Worker


def plan(lane, now, epoch=1):
    topic = SimpleNamespace(topic_id=b"normal", partitions=[SimpleNamespace(leader_epoch=epoch)])
    view = SimpleNamespace(topics={"jobs": topic}, leader=lambda *_: SimpleNamespace(id=1))
    return lane.plan(view, {"jobs": False}, now)


@pytest.mark.parametrize(("holds", "longest"), [(False, 4.5), (True, 0.375)])
async def test_pauses_grow_but_a_new_leader_is_tried_at_once(holds, longest):
    worker, now, pauses = Worker(), 0.0, []
    lane, partition = worker.stream.lane, worker.stream.partitions[1]
    if holds:
        worker.lease(ticket=1)
    for _ in range(12):
        lane.lost(lane.streams[1], now, 0.5)
        pauses.append(partition.retry_at - now)
        now = partition.retry_at
        assert plan(lane, now)
    assert (pauses[0], pauses[-1]) == pytest.approx((0.15, longest))
    lane.lost(lane.streams[1], now)
    assert not plan(lane, now + 0.2)
    assert plan(lane, now + 0.2, epoch=2)
    lane.lost(lane.streams[1], now + 0.2)
    assert partition.retry_at == pytest.approx(now + 0.3)
