"""Bounds of work queues so small that a few dozen messages cross all of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from millpond._core.worker import prefetcher
from millpond._transport.backup import restoring
from millpond_broker.core.queues import key_rates, pending_changes, slots, supply
from millpond_broker.core.queues.placement import followers, in_order, in_turns, shelving
from millpond_broker.core.queues.shelf import page, store
from millpond_broker.core.storage import idempotency_keys
from millpond_broker.queues import batches, key_reader, transfers, unpacked, worker_stream

SMALL_BOUNDS = (
    (supply, "OPEN_MAX", 40),
    (supply, "TURN_RECORDS", 2),
    (supply, "SORTED_MAX", 7),
    (pending_changes, "STEP_RECORDS_MAX", 9),
    (shelving, "WAITING_MAX", 8),
    (shelving, "SPARE_PARKED", 0),
    (followers, "BYTES_MAX", 12 * followers.SIZE_BYTES_MIN),
    (in_order, "ROUND_KEYS", 2),
    (in_turns, "ADMITTED_MAX", 6),
    (store, "PAGE_OFFSETS", 16),
    (store, "PIECE_BYTES", 100),
    (page, "BLOCK_NOTES", 2),
    (transfers, "PARTS_MAX", 3),
)
"""Module, name and value."""
OF_CLUSTERS = (
    (followers, "OPEN_MIN", 2),
    (key_rates, "KEYS_MAX", 2),
    (slots, "UNUSED_MAX", 3),
    (key_reader, "READ_BYTES", 2000),
    (key_reader, "WORK_MAX", 100),
    (batches, "LEASES_MAX", 5),
    (batches, "PARCEL_BYTES", 3000),
    (batches, "SMALL_BYTES", 1000),
    (batches, "RUN_BYTES_MAX", 3000),
    (unpacked, "BLOCK_BYTES", 2000),
    (unpacked, "BYTES_MAX", 12_000),
    (worker_stream, "KEPT_BYTES_MAX", 5000),
    (prefetcher, "READY_BYTES_MAX", 8000),
    (prefetcher, "CREDIT_BYTES", 12_000),
    (restoring, "PART_LINES", 4),  # the first part must have all lines that are no pages
    (idempotency_keys, "BLOCK_KEYS_MIN", 2),
    (idempotency_keys, "BLOCK_KEYS_MAX", 5),
)
"""Further ones, for whole brokers and their clients."""


@contextmanager
def small_bounds() -> Iterator[None]:
    """While it lasts, all of these bounds apply."""
    with ExitStack() as stack:
        for each in (*SMALL_BOUNDS, *OF_CLUSTERS):
            stack.enter_context(patch.object(*each))
        yield
