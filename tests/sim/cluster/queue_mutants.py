"""Planted bugs in work queues, as `mutants` has them for everything else."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from millpond._core.worker import tier
from millpond.wire.errors import MillpondError
from millpond.wire.ranges import Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import AttemptHistory
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import LetterProducer
from millpond_broker.queues import dead_letters
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.step_writer import StepWriter
from tests.sim.cluster.mutants import Mutant
from tests.sim.cluster.queue import (
    answers_are_lost,
    brokers_restart,
    leaders_die,
    workers_are_cut_off,
    workers_come_and_go,
)

PAUSE_SECONDS: Final = 2.0


async def _stores_nothing(_self: Any, *_step: Any) -> bool:
    return True


def _does_not_wait(self: Any, progress: Any, **others: Any) -> None:
    _make_delivery(self, progress, **others)
    self._doubtful_until = others["now"]


_make_delivery: Final[Callable[..., None]] = LeaseTable.__init__


def _takes_any_ticket(self: Any, worker: str, settlement: Any, now_ms: int) -> None:
    known = self.workers.get(worker)
    if known is not None and settlement.ticket in known.held:
        _settle_held(self, worker, settlement, now_ms)
    else:
        self.outcomes.conclude(settlement, [settlement.records], AttemptHistory(0, 0), now_ms)


_settle_held: Final[Callable[..., None]] = LeaseTable.settle


def _gives_back_at_once(self: Any, worker: str, _now: float) -> None:
    self.leave(worker, 0)


def _counts_what_is_given_back(self: Any, records: Any, tried: Any, due_ms: int) -> Any:
    return _released(self, records, tried._replace(failures=tried.failures + 1), due_ms)


_released: Final[Callable[..., Any]] = Outcomes._released


def _settles_one_more(self: Any, records: Any, **how: Any) -> None:
    _settle(self, Range(records.start, records.end + 1), **how)


_settle: Final[Callable[..., None]] = PendingChanges.settle


def _has_a_new_sequence(letters: Any, group: str, _producer: Any, now_ms: int) -> Any:
    return _letter_batch(letters, group, LetterProducer(next(_producer_ids), 0), now_ms)


_producer_ids: Final = count(1 << 40)


_letter_batch: Final[Callable[..., Any]] = dead_letters.encode_dead_letters


async def _settles_before_it_produces(self: Any, pending: Any, found: Any) -> None:
    producer = pending.producer
    if producer is None:
        pending.set_producer_id(await self._letters.new_producer_id())
        return
    pending.produced(found)
    self._wake_dispatcher()
    with suppress(MillpondError, TimeoutError):
        await self._letters.produce(self._partition, self._group, found, producer)


def _stops_for_newcomers(self: Any, subscription: Any) -> None:
    _join(self, subscription)
    self._has_room_at = self._clock.monotonic() + PAUSE_SECONDS


_join: Final[Callable[..., None]] = Dispatcher.join

_mutant: Final = partial(Mutant, found_by=0, clients="sdk", has_queue=True)

MUTANTS: Final = (
    _mutant(
        "an outcome is answered that nobody has stored (rule Q1)",
        StepWriter,
        "_store_step",
        _stores_nothing,
        ("settled-again", "two-workers"),
        scenario=leaders_die,
    ),
    _mutant(
        "a new leader does not wait for workers to return (rule Q3)",
        LeaseTable,
        "__init__",
        _does_not_wait,
        ("two-workers", "repeated"),
        found_by=7,
        scenario=leaders_die,
    ),
    _mutant(
        "a late outcome counts (rule Q2)",
        LeaseTable,
        "settle",
        _takes_any_ticket,
        ("late-settlement",),
        found_by=10,
        scenario=workers_are_cut_off,
    ),
    _mutant(
        "a worker whose stream breaks loses its messages at once (rule Q2)",
        LeaseTable,
        "disconnect",
        _gives_back_at_once,
        ("two-workers",),
        scenario=workers_are_cut_off,
    ),
    _mutant(
        "a worker that comes back does not name what it has (rule Q2)",
        tier,
        "_held_ranges",
        lambda _partition: [],
        ("two-workers", "repeated"),
        scenario=brokers_restart,
    ),
    _mutant(
        "what is given back counts as a failure (rule Q4)",
        Outcomes,
        "_released",
        _counts_what_is_given_back,
        ("charged",),
        scenario=leaders_die,
    ),
    _mutant(
        "the message behind one that is settled counts as settled, too",
        PendingChanges,
        "settle",
        _settles_one_more,
        ("job-lost",),
        scenario=leaders_die,
    ),
    _mutant(
        "dead letters are produced again under another producer id (rule Q9)",
        dead_letters,
        "encode_dead_letters",
        _has_a_new_sequence,
        ("letter-repeated",),
        scenario=answers_are_lost,
    ),
    _mutant(
        "a dead letter is settled before it is produced (rule Q9)",
        dead_letters.DeadLetterWriter,
        "_produce",
        _settles_before_it_produces,
        ("letter-lost",),
        found_by=8,
        scenario=leaders_die,
    ),
    _mutant(
        "workers pause when another one joins",
        Dispatcher,
        "join",
        _stops_for_newcomers,
        ("paused",),
        scenario=workers_come_and_go,
    ),
)
