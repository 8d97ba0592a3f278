"""Random runs with few features, for what one run with all features may well miss."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from tests.sim.cluster.nemesis import Mix
from tests.sim.mixed import losses
from tests.sim.mixed.features import NAMES
from tests.sim.mixed.run import Plan

SMALL_RUNS_MAX: Final = 20
"""Of one kind."""
WHOLE_RUNS_MAX: Final = 3


def _plan(*features: str, faults: tuple[str, ...] = (), knobs: Mapping[str, Any] | None = None) -> Plan:
    """`knobs`: only values that programs also draw by themselves."""
    return Plan(0, features=features, mix=Mix(faults, 0.5), knobs=knobs or {})


_LIKELY: Final = (
    (_plan(faults=("rolling",)), {"command StopBroker", "command FenceBroker", "command AlterPartitions"}),
    (_plan(faults=("sync fails",)), {"command GiveUpPartitions"}),
    (_plan("reassignment", knobs={"replicas": 2}), {"command FinishReassignments"}),
    (replace(_plan(), loss=losses.POWER), {"topic setting flush"}),
    (replace(_plan(), loss=losses.UNCLEAN), {"topic setting unclean_election"}),
    (_plan("balancing"), {"method AdminService/Balance", "command SetBalancing"}),
    (_plan("trimming"), {"method AdminService/TrimTopic", "command RecordTrim"}),
    (_plan("deletion"), {"method AdminService/DeleteTopic", "command DeleteTopic"}),
    (
        _plan("growth"),
        {"command AddPartitions", "command BeginGrowth", "command EndGrowth", "topic setting has_grown"},
    ),
    (
        _plan("compaction", knobs={"erases within": 2000}),
        {"method AdminService/CompactTopic", "topic setting compaction_lag_ms_max"},
    ),
    (_plan("transactions", faults=("kill",)), {"method TransactionService/End"}),
    (_plan("slots"), {"method QueueService/Cancel", "method QueueService/FindEach"}),
    (
        _plan("tour", faults=("delay",)),
        {
            "method AdminService/DrainBroker",
            "method AdminService/GiveUpDamaged",
            "method AdminService/ListPausedKeys",
            "method BackupService/FindBatch",
            "method GroupService/PauseGroup",
            "method GroupService/SkipRecord",
            "method QueueService/List",
            "command RecordGroupAction",
        },
    ),
    (
        _plan("standby", "schedules", knobs={"standby brokers": 1}),
        {"command SetRole", "method BackupService/ReadStaged", "method BackupService/HoldScheduled"},
    ),
    (
        _plan("queues", "restore"),
        {
            "method BackupService/RestoreProgress",
            "method BackupService/RestoreRecords",
            "topic setting restoring",
        },
    ),
)
"""Each plan with what it is likely to reach."""


def reach_plans(missing: Callable[[], set[str]]) -> Iterator[Plan]:
    """Yield plans for as long as something is `missing`, up to a bound."""
    for plan, likely in _LIKELY:
        for seed in range(SMALL_RUNS_MAX):
            if likely.isdisjoint(missing()):
                break
            yield replace(plan, seed=seed)
    for seed in range(WHOLE_RUNS_MAX):
        if missing():
            yield Plan(seed, features=NAMES)
