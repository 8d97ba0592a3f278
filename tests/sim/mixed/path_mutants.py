"""Planted bugs on the less usual paths of a record: with an idempotency key, in a tunnel, from a file."""

from __future__ import annotations

import random
from typing import Any, Final

from millpond._transport.connection.channel import Link
from millpond._transport.connection.detours import Detours
from millpond._transport.producer import topic
from millpond.wire.ranges import OffsetSet
from millpond_broker.storage.log import read
from tests.sim.mixed.planting import Mutant, around
from tests.sim.mixed.scenarios import scenario


def _only_into_tunnels(original: Any, self: Link, dial: Any) -> None:
    if dial is not None:
        original(self, dial)


def _knows_no_aborts(original: Any, segment: Any, offsets: range, bytes_max: int, _aborted: OffsetSet) -> Any:
    return original(segment, offsets, bytes_max, OffsetSet())


_TUNNELS: Final = scenario("tunnels", writers=0)

PATHS: Final = (
    Mutant(
        "an idempotency key counts for one call only (rule 71)",
        ("named-elsewhere", "named-twice"),
        (around(topic, "IdempotencyKey", lambda original, text: original(f"{text} {random.random()}")),),
        scenario("idempotency", writers=0),
    ),
    Mutant(
        "a client looks for no tunnel (rule N3)",
        ("no-way",),
        ((Detours, "unreached", lambda _self, _link: None),),
        _TUNNELS,
    ),
    Mutant(
        "a client stays in its tunnel (rule N3)",
        ("stays-in-tunnel",),
        (around(Link, "go_through", _only_into_tunnels),),
        _TUNNELS,
    ),
    Mutant(
        "aborted batches are sent from their file (rules 15 and 21)",
        ("aborted-read",),
        (around(read, "find_zero_copy", _knows_no_aborts),),
        scenario("transactions", "sendfile", aborts=0.5, reporters=1, reporter_rests=0.3),
    ),
)
