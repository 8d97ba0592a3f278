"""Planted bugs in how brokers notice a lost journal, in the order of repairs, and in what moves along."""

from __future__ import annotations

from typing import Final

from millpond_broker.core.cluster import balancer
from millpond_broker.core.replication.throttle import Copy
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage import journal
from millpond_broker.storage.journal_ends import NOTHING_LISTED
from tests.sim.mixed.planting import Mutant
from tests.sim.mixed.scenarios import scenario

LOST_JOURNAL: Final = scenario("journal loss", seconds=5.0)
REPLACED_BROKER: Final = scenario("balancing", seconds=5.0, stays_away_for=6.0)
TRIMMED_AND_MOVED: Final = scenario(
    "trimming", "reassignment", seconds=6.0, replicas=1, trims_to="end", changes=("join", "leave")
)

STORAGE: Final = (
    Mutant(
        "new writes are charged to the throttle (rule 79)",
        ("stuck",),
        ((Copy, "note_written", lambda _self, _written_bytes: None),),
        scenario("catch-up", seconds=4.0, writers=0, moves_after=2.0),
    ),
    Mutant(
        "nothing says which files the journal must have (rule 72)",
        ("journal-unreported",),
        ((journal, "read_listed", lambda _files, _directory: NOTHING_LISTED),),
        LOST_JOURNAL,
    ),
    Mutant(
        "repairs go by the number of the partition (rule 55)",
        ("repair-order",),
        (
            (balancer._Pass, "_rank_of_repair", lambda _self, _part: 0),
            (balancer._Part, "refuses_writes", False),
        ),
        REPLACED_BROKER,
    ),
    Mutant(
        "a replica that begins behind a trim does not get the producers (rule 16)",
        ("producers-known",),
        ((Producers, "matter_below", lambda _self, _offset: False),),
        TRIMMED_AND_MOVED,
    ),
)
