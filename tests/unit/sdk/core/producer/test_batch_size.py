"""Batches grow only for a fast producer, on brokers that keep them from delaying other clients."""

import pytest

from millpond._core.producer.batch_size import BATCH_BYTES_MAX, BATCH_BYTES_MIN, BatchSize


def size_after(*rates, fixed=None, buffer_bytes=32 << 20):
    """Acknowledge 100 batches at each rate, in bytes per second."""
    size, now = BatchSize(fixed, buffer_bytes), 0.0
    for rate in rates:
        for _ in range(100):
            now += size.size_bytes / rate
            size.acknowledged(size.size_bytes, now)
    return size.size_bytes


def test_batches_follow_the_throughput():
    assert size_after(100e6) == BATCH_BYTES_MAX
    assert BATCH_BYTES_MIN < size_after(8e6) < BATCH_BYTES_MAX
    assert size_after(1e6) == size_after(100e6, 1e5) == BATCH_BYTES_MIN


def test_batches_stay_small_for_small_buffers():
    assert size_after(100e6, buffer_bytes=1 << 20) == BATCH_BYTES_MIN


@pytest.mark.parametrize("fixed", [1000, BATCH_BYTES_MIN, 4 << 20])
def test_a_size_that_the_program_has_set_never_changes(fixed):
    assert size_after(100e6, fixed=fixed) == size_after(1e5, fixed=fixed) == fixed
