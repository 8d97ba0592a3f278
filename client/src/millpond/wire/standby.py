"""The names that mirrors and brokers share for a standby cluster (rules M1 to M5)."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias, get_args

Role: TypeAlias = Literal["primary", "draining", "closed", "retired", "standby", "promoting"]
"""A cluster's role in standby replication."""
ROLES: Final[tuple[Role, ...]] = get_args(Role)


MIRROR_HEADER: Final = "millpond-mirror"
"""The header in which a call names the `since` of the role that it acts for."""

STANDBY_TOPIC: Final = "__standby"
"""The internal topic in which a mirror stages moments. Each of its batches has one record."""
RECORDS_PARTITION: Final = 0
"""Its values are batches of the source."""
STATES_PARTITION: Final = 1
"""Its values are the states of queues, pages of scheduled messages, and the like."""
HEADS_PARTITION: Final = 2
"""Its last record describes the standby, and has a `StandbySummary` as its key."""
