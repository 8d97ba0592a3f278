"""Decisions of the metadata group, and an observer that becomes a voter."""

from __future__ import annotations

from millpond_broker.core.metadata.commands import (
    Command,
    Envelope,
)
from tests.support.fakes.followers import Following
from tests.support.fakes.voters import MemoryLog


def decide(cluster: Following, command: Command) -> int:
    """It is committed; at which index."""
    voters = cluster.voters
    epoch = voters.logs[1].image.controller_epoch
    return voters.commit(Envelope(b"p" * 16, len(voters.envelopes), epoch, command)).index


def as_voter(cluster: Following, broker_id: int) -> MemoryLog:
    """What it would open as a voter: empty, until it is added and hears of it."""
    log = MemoryLog(cluster.voters, broker_id)
    cluster.voters.logs[broker_id] = log
    cluster.voters.behind.add(broker_id)
    return log
