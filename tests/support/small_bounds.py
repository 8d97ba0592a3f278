"""Bounds of work queues so small that a few dozen messages cross all of them."""

from __future__ import annotations

from millpond_broker.core.queues import lease_table, pending_changes
from millpond_broker.core.queues.placement import followers, in_order, in_turns, shelving
from millpond_broker.core.queues.shelf import page, store
from millpond_broker.queues import transfers

SMALL_BOUNDS = (
    (lease_table, "OPEN_MAX", 40),
    (lease_table, "TURN_RECORDS", 2),
    (lease_table, "SORTED_MAX", 7),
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
