"""A fetcher, and its exchanges with a broker."""

from __future__ import annotations

from millpond._core.cluster_view import ClusterView
from millpond._core.consumer.cursor import FetcherSession
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.record_batch import Reading, RecordBatch, open_batch
from millpond.wire.records.record import TopicPartition
from tests.support.fakes.leader import TOPIC_ID, Leader, cluster


def fetcher(
    *partitions: int, buffer_bytes: int = 1 << 20, on_gap: str | None = "warn", stop_at: int | None = None
) -> Fetcher:
    made = Fetcher(buffer_bytes=buffer_bytes, on_gap=on_gap, jitter=lambda: 0.0)
    for partition in partitions or (0,):
        made.add(TopicPartition("t", partition), TOPIC_ID, 0, stop_at=stop_at)
    return made


def opened(made: Fetcher, view: ClusterView | None = None, now: float = 0.0) -> FetcherSession:
    (session,) = made.plan(view or cluster(1), now)
    return session


def exchange(made: Fetcher, session: FetcherSession, leader: Leader, now: float = 0.0) -> None:
    """Everything that both ends have to say, until neither has more."""
    for _ in range(1000):
        ask = made.take_request(session, now)
        if ask is not None:
            leader.take(ask)
        parts = leader.respond()
        if parts or leader.pong:
            leader.pong = 0
            made.received(session, parts, now)
        elif ask is None:
            return
    raise AssertionError("they never stop talking")


def values(made: Fetcher, now: float = 0.0) -> list[bytes]:
    """Take everything that can be handed out."""
    found: list[bytes] = []
    while (item := made.pop(now)) is not None:
        assert isinstance(item, FetchedBatch), item
        for part in open_batch(item, Reading()):
            assert isinstance(part, RecordBatch), part
            found += part.values
    return found
