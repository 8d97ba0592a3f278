"""A prefetcher with a stream to one broker."""

from __future__ import annotations

import asyncio

from millpond._core.consumer.record_batch import Reading
from millpond._core.worker.key_order import KeyOrder
from millpond._core.worker.prefetcher import Prefetcher
from millpond._core.worker.ready import Now
from millpond._core.worker.tier import CONFIRMED_SECONDS, Leased, Partition, Settled, Stream
from millpond.wire.companions import WEIGHTS
from millpond.wire.records.batch import encode_batch
from millpond.wire.records.header import HEADER_BYTES
from millpond.wire.records.record import TopicPartition

NOW = Now(0.0, 1_000_000.0)


class Loop:
    """The running loop, as leases need it."""

    now = 0.0
    suspended_s = 0.0

    def time(self):
        return self.now

    def boottime(self):
        return self.now + self.suspended_s

    def new_future(self):
        return asyncio.get_running_loop().create_future()


class Worker:
    """A desk with a stream to one broker, which leads one partition of each priority."""

    def __init__(self, *priorities, concurrency=1, order="none") -> None:
        weights = {name: WEIGHTS[name] for name in priorities or ("normal",)}
        reading = Reading(None, None, deliver_bad=True)
        self.desk = Prefetcher(
            concurrency, reading, loop=Loop(), wake=lambda: None, weights=weights, order=order
        )
        self.ends = dict.fromkeys(weights, 0)
        for tier in self.desk.tiers:
            stream = tier.streams[1] = Stream(tier, 1, 0.0)
            partition = Partition(TopicPartition("jobs", 0), tier.priority.encode(), broker=1, handle=1)
            partition.subscription.held_until = CONFIRMED_SECONDS
            partition.order = None if order == "none" else KeyOrder()
            tier.partitions[partition.topic_id, 0] = stream.partitions[1] = partition
        self.stream = self.desk.tiers[0].streams[1]

    def lease(self, ticket, **options):
        self.leases(ticket, [b"x"], **options)
        return self.desk.take(lambda: 0.0)

    def leases(self, ticket, values, *, tier=0, start=0, deaths=0, now=NOW, is_fresh=False, **columns):
        header, data = encode_batch(values, 0, **columns)
        data = header._replace(base_offset=start).pack() + bytes(data)[HEADER_BYTES:]
        leased = Leased(1, ticket, start, start + len(values), 0, data, deaths, is_fresh=is_fresh)
        self.desk.leased(self.desk.tiers[tier].streams[1], leased, now)

    def answer(self, *lost):
        (sent,) = self.desk.request(self.stream, 0.0).outcomes
        self.stream.tier.answered(self.stream, Settled(sent[0], lost), 0.0)
