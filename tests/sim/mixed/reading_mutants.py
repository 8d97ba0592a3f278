"""Planted bugs in which records a reader gets: after deletions, with priorities, and between two times."""

from __future__ import annotations

from typing import Any, Final

from millpond import consumer, group_consumer
from millpond._core.consumer import reader, subscription
from millpond._transport.admin.ends import stop_offsets
from millpond.admin import groups
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.serving.admin_topics import Topics
from tests.sim.mixed.planting import Mutant, around
from tests.sim.mixed.scenarios import scenario
from tests.sim.mixed.time_ranges import time_at


async def _records_nothing(*_arguments: Any) -> None:
    return


def _known_to_the_first_leader_only(original: Any, self: ReplicaManager, partition: Any) -> int:
    return 0 if partition.leading()[1].config.leader_epoch else original(self, partition)


def _shifts_to_the_end(original: Any, answer: Any, to: Any, shift: int | None) -> int:
    return original(answer, to, shift) if shift is None else answer.high_watermark


def _without_a_pattern(original: Any, *arguments: Any) -> Any:
    return type(found := original(*arguments))(found.topics)


async def _stops_at_the_first_later(
    connection: Any, questions: Any, ends: Any, ms: int, deadline: Any
) -> Any:
    return await stop_offsets(connection, questions, ends, time_at(ms), deadline)


_BEHIND: Final = {"stays": 0.5, "stays_away": 1.5, "writer_rests": 0.05}
_TRIMS: Final = {**_BEHIND, "trims_to": "end", "trimming_every": 0.3}
_RETAINED: Final = scenario("gaps", "retention", seconds=8, retains=4096, **_BEHIND)
_TIMES: Final = scenario(
    "time ranges", writers=0, reads_times_of="stamped", backdater_rests=0.03, range_reader_rests=0.1
)

READING: Final = (
    Mutant(
        "a trim is not recorded (rule G11)",
        ("trim-raised",),
        ((Topics, "_record_trim", _records_nothing),),
        scenario("gaps", "trimming", seconds=3, **_TRIMS),
    ),
    Mutant(
        "a new leader does not know of trims (rule G11)",
        ("trim-raised",),
        (around(ReplicaManager, "trimmed_to", _known_to_the_first_leader_only),),
        scenario("gaps", "trimming", seconds=6, faults=("rolling",), **_TRIMS),
    ),
    Mutant(
        "retention counts as a trim (rule G11)",
        ("silent-gap",),
        ((ReplicaManager, "trimmed_to", lambda *_: 1 << 62),),
        _RETAINED,
    ),
    Mutant(
        "a shift by 0 also skips the records that are left (rule G11)",
        ("skipped", "silent-gap"),
        (around(groups, "_reset_target_offset", _shifts_to_the_end),),
        _RETAINED,
    ),
    Mutant(
        "a group reads only normal priority",
        ("skipped",),
        ((subscription, "with_priorities", lambda topic, _known: [topic]),),
        scenario("groups", "priorities"),
    ),
    Mutant(
        "a report has only normal priority",
        ("short-read",),
        ((subscription, "with_priorities", lambda topic, _known: [topic]),),
        scenario("priorities"),
    ),
    Mutant(
        "a group begins at the end of a priority that appears later (rule G10)",
        ("skipped",),
        (around(group_consumer, "subscribed", _without_a_pattern),),
        scenario(
            "groups",
            "priorities",
            seconds=4,
            starts_at_the_end=True,
            stays=0.5,
            stays_away=3.0,
            prioritizer_rests=2.0,
        ),
    ),
    Mutant(
        "times only choose offsets (rule 36)",
        ("out-of-range",),
        ((reader, "stamped_in", lambda _times, content: content),),
        _TIMES,
    ),
    Mutant(
        "a read stops at the first record after its range (rule 36)",
        ("short-read",),
        ((consumer, "ends_of_earlier", _stops_at_the_first_later),),
        _TIMES,
    ),
)
