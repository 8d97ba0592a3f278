"""Bounds so small that a few dozen messages cross all of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from random import Random
from unittest.mock import patch

from millpond._core.worker import prefetcher
from millpond._transport.backup import restoring
from millpond_broker.core.cluster import log_reports, planner
from millpond_broker.core.queues import available_records, key_rates, pending_changes, slots
from millpond_broker.core.queues.deferred import page, store
from millpond_broker.core.queues.placement import deferring, in_order, in_turns, open_records
from millpond_broker.core.replication import bulk_window
from millpond_broker.core.replication.rounds import Rounds, Step
from millpond_broker.core.schedules import changes
from millpond_broker.core.storage import idempotency_keys
from millpond_broker.queues import batches, key_reader, transfers, unpacked, worker_leases
from millpond_broker.replication import (
    active_replicas,
    group_sync,
    isr_requests,
    log_maintenance,
    log_tasks,
    replica_manager,
)
from millpond_broker.serving import bulk_queue, fetch, produce_admission, produce_backlog, receive_memory
from millpond_broker.storage import journal, shared_sync

SMALL_BOUNDS = (
    (available_records, "OPEN_MAX", 40),
    (available_records, "TURN_RECORDS", 2),
    (available_records, "PLACED_MAX", 7),
    (pending_changes, "STEP_RECORDS_MAX", 9),
    (deferring, "WAITING_MAX", 8),
    (deferring, "SPARE_PARKED", 0),
    (deferring, "UNREAD_MAX", 6),
    (open_records, "BYTES_MAX", 12 * open_records.SIZE_BYTES_MIN),
    (in_order, "ROUND_KEYS", 2),
    (in_turns, "ADMITTED_MAX", 6),
    (store, "PAGE_OFFSETS", 16),
    (store, "PIECE_BYTES", 100),
    (page, "BLOCK_NOTES", 2),
    (transfers, "PARTS_MAX", 3),
)
"""Module, name and value."""
OF_CLUSTERS = (
    (open_records, "OPEN_MIN", 2),
    (key_rates, "KEYS_MAX", 2),
    (slots, "UNUSED_MAX", 3),
    (key_reader, "READ_BYTES", 2000),
    (key_reader, "WORK_MAX", 100),
    (batches, "LEASES_MAX", 5),
    (batches, "PAYLOAD_BYTES", 3000),
    (batches, "SMALL_BYTES", 1000),
    (batches, "RUN_BYTES_MAX", 3000),
    (unpacked, "BLOCK_BYTES", 2000),
    (unpacked, "BYTES_MAX", 12_000),
    (worker_leases, "KEPT_BYTES_MAX", 5000),
    (prefetcher, "READY_BYTES_MAX", 8000),
    (prefetcher, "CREDIT_BYTES", 12_000),
    (restoring, "PART_LINES", 4),  # the first part must have all lines that are no pages
    (changes, "RANGE_OFFSETS", 4),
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


JOURNAL_FROM = 1000
"""From this seed on, the journal takes most writes in half of all runs. Other planted bugs lie below."""


@contextmanager
def busy_journal(seed: int) -> Iterator[None]:
    """While it lasts, a few logs are as many as thousands would be, if the seed is one of those."""
    random = Random(f"journal {seed}")
    with ExitStack() as stack:
        if seed >= JOURNAL_FROM and random.random() < 0.5:
            for each in (
                (group_sync, "OWN_SYNCS_MAX", random.choice((0, 0, 1))),
                (group_sync, "JOURNAL_LOGS_MIN", 1),
                (group_sync, "JOURNAL_LOGS_MAX", 3),
                (journal, "FILE_BYTES", random.choice((4000, 1 << 20))),
                (journal, "FREE_BYTES_MIN", 0),
                (journal, "PREALLOCATED_BYTES", 1500),
            ):
                stack.enter_context(patch.object(*each))
        yield


LONG_ROUNDS_FROM = 2_000_000
"""From this seed on, even seeds have long rounds."""


@contextmanager
def long_rounds(seed: int) -> Iterator[None]:
    """While it lasts, a broker's rounds take up to 20 ms, if the seed is one of those. In virtual time, a
    round otherwise has a single message, and no fault happens in the middle of one (rule 75).
    """
    random = Random(f"rounds {seed}")

    def slow_rounds(schedule: Callable[[Step], object]) -> Rounds:
        loop, context = asyncio.get_running_loop(), copy_context()
        return Rounds(lambda end: loop.call_later(random.uniform(0, 0.02), schedule, end, context=context))

    is_long = seed >= LONG_ROUNDS_FROM and seed % 2 == 0
    with patch.object(replica_manager, "Rounds", slow_rounds if is_long else Rounds):
        yield


MANY_PARTITIONS = (
    (log_reports, "CHANGES_MAX", 2),
    (planner, "CHANGES_MAX", 5),
    (isr_requests, "CHANGES_MAX", 5),
    (replica_manager, "ROLES_PER_TURN", 1),
    (shared_sync, "LOGS_MIN", 2),
    (log_tasks, "GROUP_LOGS_MAX", 5),
    (active_replicas, "SWEEP_REPLICAS", 2),
    (log_maintenance, "IDLE_PARTITIONS", 8),
    (log_maintenance, "CHECKPOINTS_MAX", 3),
)
MANY_PARTITIONS_FROM = 4_000_000
"""From this seed on, two seeds in three have those bounds."""


@contextmanager
def many_partitions(seed: int) -> Iterator[None]:
    """While it lasts, brokers treat a few partitions as they would thousands, if the seed is one of those."""
    with ExitStack() as stack:
        if seed >= MANY_PARTITIONS_FROM and seed % 3:
            for each in MANY_PARTITIONS:
                stack.enter_context(patch.object(*each))
        yield


BULK_TRAFFIC_FROM = 6_000_000
"""From this seed on, three runs in four have bulk traffic."""


@contextmanager
def bulk_traffic(seed: int) -> Iterator[None]:
    """Make brokers treat small messages as bulk traffic (rule 80), if the seed is one of those."""
    random = Random(f"bulk {seed}")
    with ExitStack() as stack:
        if seed >= BULK_TRAFFIC_FROM and random.random() < 0.75:
            bulk_bytes = random.choice((1, 150, 600))
            for each in (
                (produce_admission, "BULK_BYTES", bulk_bytes),
                (fetch, "BULK_BYTES", bulk_bytes),
                (bulk_queue, "SLICE_BYTES", random.choice((1, 10_000))),
                (bulk_window, "WINDOW_BYTES_MIN", random.choice((1, 2000))),
                (receive_memory, "BULK_BYTES", bulk_bytes),
                (produce_backlog, "RECEIVING_SHARE", random.choice((1e-9, 0.5))),  # one loan, or plenty
            ):
                stack.enter_context(patch.object(*each))
        yield
