"""Planted bugs that spread a loss, or hide it. Released versions had each of them."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from millpond_broker.core.queues import machine
from millpond_broker.core.queues.machine import QueueMachine, ReadProgress
from millpond_broker.replication.health_monitor import HealthMonitor
from millpond_broker.replication.log_tasks import Delete, LogWork
from millpond_broker.replication.partition import Partition
from tests.sim.mixed.losses import FORGET, POWER, UNCLEAN
from tests.sim.mixed.planting import Mutant, around
from tests.sim.mixed.scenarios import Scenario, scenario


def losing(kind: str, *features: str, seconds: float, **knobs: Any) -> Scenario:
    """A scenario with one early loss of this kind."""
    usual = {
        "loses_at": 1.5,
        "loses_again": False,
        "syncs_every": 5000,
        "subscribers_stay_away": False,
        "subscribers_leave_before": 0.0,
        "replaces_the_absent": False,
        "filters_what_may_be_lost": False,
        "partitions": 1,
        "writer_rests": 0.1,
    }
    plan = scenario(*features, seconds=seconds, **usual | knobs)
    return partial(plan, loss=kind, patience_seconds=15.0)


def _reads_without_epochs(machine: QueueMachine, request: ReadProgress) -> Any:
    return QueueMachine._decide_read(machine, request._replace(history=None))


def _deletes_at_once(ask: Any, log_work: LogWork, partition: Partition, work: Any) -> Any:
    return ask(log_work, partition, Delete() if isinstance(work, Delete) else work)


READS_WITHOUT_EPOCHS: Final = (
    QueueMachine,
    "_deciders",
    {**QueueMachine._deciders, ReadProgress: _reads_without_epochs},
)
FILTERED: Final = losing(
    POWER,
    "queues",
    seconds=7,
    loses_at=5.0,
    syncs_every=3000,
    subscribers_stay_away=True,
    subscribers_leave_before=4.0,
    filters_what_may_be_lost=True,
)
REPLACED: Final = losing(FORGET, seconds=9, replaces_the_absent=True)


def _only_among_leased(original: Any, key: Any, stored: Any, log: Any) -> int | None:
    offset: int | None = original(key, stored, log)
    is_leased = offset is not None and offset < max(stored.progress.head, stored.progress.leased_to)
    return offset if is_leased else None


LOSSES: Final = (
    Mutant(
        "a queue is counted without comparing leader epochs (rule Q1)",
        ("miscounted-jobs",),
        (READS_WITHOUT_EPOCHS,),
        losing(
            POWER, "queues", seconds=4, loses_at=2.0, subscribers_stay_away=True, subscribers_leave_before=0.7
        ),
    ),
    Mutant(
        "a load overlooks lost records that were settled without a lease (rule Q1)",
        ("job-lost", "miscounted-jobs"),
        (around(machine, "_lost_from", _only_among_leased),),
        FILTERED,
    ),
    Mutant(
        "a group's lag is counted without its leader epoch (rule G8)",
        ("miscounted-lag",),
        ((Partition, "resumed_at", lambda _partition, offset, _epoch: offset),),
        losing(POWER, "groups", seconds=4, subscribers_stay_away=True),
    ),
    Mutant(
        "a replica that was replaced meanwhile deletes the only whole copy (rule 5)",
        ("copy-destroyed",),
        (around(LogWork, "ask", _deletes_at_once),),
        REPLACED,
    ),
    Mutant(
        "nobody warns of an unclean election (rule 5)",
        ("unreported-loss",),
        ((HealthMonitor, "report_election_in_doubt", lambda *_told: None),),
        losing(UNCLEAN, seconds=7),
    ),
)
