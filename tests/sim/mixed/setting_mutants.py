"""Planted bugs in changes of settings and in `receive` (rules Q0 and Q22)."""

from __future__ import annotations

from typing import Any, Final

from millpond._transport.admin import queues as queue_calls
from millpond._transport.admin import topics as topic_calls
from millpond.receipts import Receipts
from millpond.wire.errors import MillpondError
from millpond_broker.core.metadata import key_writers
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.queues.backlog import Backlogs
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.service import WorkQueues
from tests.sim.mixed import receivers
from tests.sim.mixed.context import RunContext
from tests.sim.mixed.planting import Mutant, around
from tests.sim.mixed.scenarios import Scenario, scenario


def trial_of(trial: str, receiver_rests: float = 0.1, **more: Any) -> Scenario:
    """A scenario with nothing but trials of this kind."""
    return scenario("receipts", trial=trial, writers=0, receiver_rests=receiver_rests, **more)


def brokers_learn_late(context: RunContext) -> None:
    """Of changes of the metadata, each at its own time."""
    context.world.voters.lag_seconds = 0.2


def a_leader_refuses_the_receiver(context: RunContext) -> None:
    """From before the first trial, and for longer than one partition is waited for."""
    world = context.world
    (receiver,) = (program for program in context.programs if isinstance(program, receivers.Receiver))

    def refuse() -> None:
        leader = world.image.topics[world.image.topic_ids[receivers.TOPIC]].partitions[0].leader
        assert leader is not None, "nothing has failed"
        world.network.walls.add((receiver.host_id, leader))
        world.loop.call_later(20.0, world.network.walls.clear)

    world.loop.call_later(0.4, refuse)


def _follows_when_awake(original: Any, self: Dispatcher, *arguments: Any) -> None:
    self.follow_settings()
    original(self, *arguments)


async def _waits_for_its_own_view(connection: Any, version: int, deadline: Any) -> None:
    await connection.newer_than(version - 1, deadline)


async def _takes_silence_for_nothing(original: Any, *arguments: Any) -> Any:
    try:
        return await original(*arguments)
    except MillpondError:
        return []


def _keeps_limits(original: Any, self: Backlogs, image: Any) -> Any:
    return self._limits or original(self, image)


_ONLY_THE_TASK_FOLLOWS: Final = (
    (Dispatchers, "follow_settings", lambda _self: None),
    around(Dispatcher, "_tick", _follows_when_awake),
)

SETTINGS: Final = (
    Mutant(
        "a dispatcher learns of a pause when it next wakes up (rule Q0)",
        ("paused-lease",),
        _ONLY_THE_TASK_FOLLOWS,
        trial_of("pause"),
    ),
    Mutant(
        "a pause returns before the leaders have it (rule Q0)",
        ("paused-lease", "early-empty"),
        ((queue_calls, "wait_for_all_leaders", _waits_for_its_own_view),),
        trial_of("pause", seconds=12, then=brokers_learn_late),
    ),
    Mutant(
        "a change of a topic returns before the leaders have it (rule Q0)",
        ("stale-setting",),
        ((topic_calls, "wait_for_all_leaders", _waits_for_its_own_view),),
        trial_of("topic", seconds=12, then=brokers_learn_late),
    ),
    Mutant(
        "a receive does not wait for a new queue's first step (rule Q22)",
        ("early-empty",),
        ((WorkQueues, "_expects_messages", lambda *_arguments: False),),
        trial_of("drain"),
    ),
    Mutant(
        "a receive takes a partition that does not answer for empty (rule Q22)",
        ("early-empty",),
        (around(Receipts, "_receive_from_partitions", _takes_silence_for_nothing),),
        trial_of("drain", then=a_leader_refuses_the_receiver, receiver_rests=1.0, takes_turns=0),
    ),
    Mutant(
        "a depth stays after it is unset (rule Q13)",
        ("false-full", "over-depth"),
        (around(Backlogs, "_find_limits", _keeps_limits),),
        trial_of("depth"),
    ),
    Mutant(
        "give_up_after is ignored (rule Q5)",
        ("not-given-up",),
        ((Outcomes, "_time_limit", lambda *_arguments: (0, float("inf"))),),
        trial_of("time limit"),
    ),
    Mutant(
        "an early retry leaves the due time (rule Q24)",
        ("wrong-answer",),
        ((AvailableRecords, "make_due", lambda *_arguments: None),),
        scenario("tour", seconds=8, writers=0, admin_caller_rests=0.1),
    ),
    Mutant(
        "retention waits for expired messages (rule Q12)",
        ("wrong-answer",),
        ((Backlogs, "_are_expired", lambda *_arguments: False),),
        scenario("tour", seconds=8, writers=0),
    ),
    Mutant(
        "two leaders each record their kind of writer (rule 84)",
        ("split-key",),
        ((key_writers, "may_join", lambda _topic: True),),
        scenario("key writers", seconds=8, writers=0, racer_rests=0.02, then=brokers_learn_late),
    ),
)
