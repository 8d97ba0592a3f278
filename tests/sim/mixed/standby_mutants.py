"""Planted bugs in the mirror and in a promotion."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from millpond._transport.backup import restoring
from millpond._transport.backup.holding import Hold
from millpond.backup import _moment
from millpond.backup._letters import LetterWatch
from millpond.mirror import _draining, _promoting
from millpond.mirror._losses import LossGuard
from tests.sim.mixed.planting import Mutant
from tests.sim.mixed.scenarios import Scenario, scenario


def promotion(*features: str, drains: bool = False, **knobs: Any) -> Scenario:
    """A short run without faults, with a standby of one broker."""
    knobs |= {"drains": drains, "promotes_after": 2.0, "mirrors_every": 0.3, "standby_brokers": 1}
    return scenario("standby", *features, seconds=2.5, **{"standby_was_in_use": False} | knobs)


def rollback(*, accepts: bool, writes: int | None) -> Scenario:
    """A run whose source goes back by a second, and then `writes` more records than it has lost."""
    plan = promotion(
        goes_back=True, copies_disks_after=1.0, accepts_the_loss=accepts, writes_after_a_rollback=writes
    )
    return lambda seed: replace(plan(seed), source_vanishes=True)


async def _no_notes(*_given: object) -> list[str]:
    return []


async def _nothing(*_given: object) -> None:
    return


async def _without_a_hold(
    _connection: object, _outage: object, _topics: object, read: Any
) -> tuple[object, Hold]:
    return await read(), Hold.KEPT


async def _no_offsets(_watch: LetterWatch) -> dict[object, object]:
    return {}


STANDBY: Final = (
    Mutant(
        "a mirror follows its source back in time (rule M3)",
        ("standby-destroyed",),
        ((LossGuard, "found", _nothing),),
        rollback(accepts=False, writes=3),
    ),
    Mutant(
        "a promotion installs no states of queues (rule M4)",
        ("restored-twice",),
        ((restoring, "set_progress", _nothing),),
        promotion("ledger", writers=0, ushers=0, teller_rests=0.1),
    ),
    Mutant(
        "due messages are not held for a moment (rule 60)",
        ("standby-schedule",),
        ((_moment, "while_nothing_is_due", _without_a_hold),),
        promotion("schedules", writers=0, scheduler_rests=0.05),
    ),
    Mutant(
        "a moment ignores the dead letters that are on their way (rule 60)",
        ("standby-letter", "letter-twice"),
        ((LetterWatch, "dead_offsets", _no_offsets),),
        promotion("letters", writer_rests=0.01),
        found_by=1,
    ),
    Mutant(
        "a drain takes no moment of the closed source (rule M5)",
        ("standby-lacks",),
        ((_draining, "_copy_all", _nothing),),
        promotion(drains=True, writer_rests=0.01),
    ),
    Mutant(
        "a promotion forgets which topics a group has seen (rule G10)",
        ("standby-forgets",),
        ((_promoting, "restore_beginnings", _no_notes),),
        promotion("groups", drains=True),
    ),
    Mutant(
        "a promotion gives scheduled messages new ids (rule S2)",
        ("standby-forgets",),
        ((restoring, "_keep_generated_ids", lambda _messages: None),),
        promotion("schedules", drains=True, writers=0, scheduler_rests=0.05),
    ),
)
