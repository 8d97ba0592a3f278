"""A scan returns its records in the same order, whatever the size of its steps and pages."""

import asyncio
import heapq
from random import Random

import pytest

from millpond import Headers, Record, TopicPartition
from millpond._core.admin.scans import cursor_of, spans_of
from millpond.admin import scans


def logs_of(random):
    """Partitions of very different sizes, with ties, late timestamps and offsets without a record."""
    logs = {}
    for partition in range(random.randint(1, 6)):
        offsets = sorted(random.sample(range(300), random.choice((0, 2, 20, 200))))
        times = sorted(random.randrange(60) for _ in offsets)
        logs[TopicPartition("t", partition)] = [
            Record("t", partition, offset, time - random.choice((0, 0, 0, 9)), None, b"", Headers())
            for offset, time in zip(offsets, times, strict=True)
        ]
    return logs


@pytest.mark.parametrize("backward", [False, True])
def test_pages_of_any_size_add_up_to_the_merge_of_the_whole_logs(backward, monkeypatch):
    monkeypatch.setattr(scans, "STEP_MESSAGES", 40)

    async def check(seed):
        random = Random(seed)
        logs = logs_of(random)

        async def read(key, span, count):
            start, end = span
            first, last = (max(start, end - count), end) if backward else (start, min(end, start + count))
            found = [record for record in logs[key] if first <= record.offset < last]
            return found, (start, first) if backward else (last, end)

        found, cursor = [], cursor_of(dict.fromkeys(logs, (0, 300)))
        while cursor is not None:
            each = random.choice((1, 7, 100))
            step = await scans._step(
                spans_of(cursor), each, read, lambda it: it, {}, backward=backward, in_order=True
            )
            taken = min(len(step.items), random.choice((3, 1000)))
            found += step.items[:taken]
            cursor = step.rest(taken)
        runs = (log[::-1] if backward else log for log in logs.values())
        assert found == [*heapq.merge(*runs, key=lambda it: it.timestamp, reverse=backward)], f"seed {seed}"

    for seed in range(30):
        asyncio.run(check(seed))
