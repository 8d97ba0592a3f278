"""The window of bulk writes keeps a pipeline busy, and its queue short (rule 80)."""

import heapq
from itertools import count
from statistics import median

import pytest

from millpond_broker.core.replication.bulk_window import QUEUE_SECONDS_MIN, WINDOW_BYTES_MIN, BulkWindow

WRITE_BYTES = 256 << 10
RATE = 200e6
"""The bytes per second that the bottleneck passes."""


def has_room(window, now):
    window.update(now)
    return window.has_room(now)


def run(delay_at, seconds=20.0):
    """Write whenever there is room, through the bottleneck and then a delay. Return the share of RATE and the
    median latency of the last quarter.
    """
    window, pending, numbers, latencies = BulkWindow(), [], count(), []
    now = busy_until = 0.0
    while now < seconds:
        while has_room(window, now) and len(pending) < 256:
            busy_until = max(busy_until, now) + WRITE_BYTES / RATE
            heapq.heappush(pending, (busy_until + delay_at(now), number := next(numbers), now))
            window.add(number % 6, number, WRITE_BYTES, now)
        now, number, admitted_at = heapq.heappop(pending)
        window.remove(number % 6, number, now)
        if now > seconds * 3 / 4:
            latencies.append(now - admitted_at)
    return len(latencies) * WRITE_BYTES / (seconds / 4) / RATE, median(latencies)


@pytest.mark.parametrize("later", [0.001, 0.015, 0.08])
@pytest.mark.parametrize("first", [0.001, 0.08])
def test_the_window_follows_the_delay_of_disks_and_links(first, later):
    share, latency = run(lambda now: first if now < 2 else later)
    assert share > 0.93
    base = later + WRITE_BYTES / RATE
    assert latency <= 1.1 * (base + max(base / 2, QUEUE_SECONDS_MIN))


def test_a_stalled_partition_stops_counting_and_does_not_change_the_window():
    window = BulkWindow()
    window.add("healthy", "probe", 1, 0.0)
    window.remove("healthy", "probe", 0.001)
    window.add("stalled", 1, WINDOW_BYTES_MIN, 0.002)
    assert not has_room(window, 0.003)
    now = 0.003 + window.stalled_seconds
    assert has_room(window, now)
    window.add("stalled", 2, 50 * WINDOW_BYTES_MIN, now)
    assert has_room(window, now)
    window.remove("stalled", 1, 10.0)
    window.remove("stalled", 2, 10.0)
    assert window.limit_bytes == WINDOW_BYTES_MIN


def test_a_window_that_was_never_full_is_not_drained():
    window = BulkWindow()
    window.add("a", 0, WRITE_BYTES, 0.0)
    for number in range(1, 1000):
        assert has_room(window, number / 100)
        window.add("a", number, WRITE_BYTES, number / 100)
        window.remove("a", number - 1, number / 100)
