"""Pauses and resumes order values, and skips the failed jobs that pause them (rule J28).

A pause is a field of the value's FIFO, and `ordering` tells the FIFO's first job of it.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from millpond._jobs.call import LABEL_CHARACTERS_MAX
from millpond._jobs.owner.change import Change, Cold
from millpond._jobs.owner.commands import Answer, Done, Later, ListPaused, PausedFifos, SetPaused, Skip
from millpond._jobs.owner.finalizing import end, is_undecided
from millpond._jobs.owner.ordering import next_paused, read_fifo, write_fifo
from millpond._jobs.owner.records import load, owned_of, without_ticket

LISTED_MAX: Final = 200
"""The most FIFOs in one answer. Each costs a read of the log."""


def set_paused(change: Change, command: SetPaused) -> Answer:
    """Pause or resume a FIFO. The answer waits until its first job knows, so that no attempt begins later."""
    fifo = read_fifo(change, command.key)
    label = command.label and command.label[:LABEL_CHARACTERS_MAX]
    if label != fifo.paused_label:
        if label is not None:
            change.partition.check_room()
        fifo = replace(fifo, paused_label=label, is_told=False, revision=fifo.revision + 1)
        write_fifo(change, command.key, fifo)
    return Later() if fifo.first and not fifo.is_told else Done()


def skip(change: Change, command: Skip) -> Answer:
    """Let a failed job leave its FIFO. The answer waits until the FIFO knows, or only descendants use it."""
    status = load(change, command.job)
    if status is None or not status.is_final:
        return Done()
    if is_undecided(status):
        return Later()
    ticket = owned_of(status).ticket
    if ticket is not None and ticket.id == command.ticket and owned_of(status).retries == command.retries:
        change.require("send", status.call)
        status = end(change, without_ticket(status))
    is_leaving = any(it.id == command.ticket and it.state != "lent" for it in owned_of(status).spent_tickets)
    return Later() if is_leaving else Done()


def list_paused(change: Change, command: ListPaused) -> Answer:
    """Name some paused FIFOs. If the FIFO `after` was resumed meanwhile, the list starts again."""
    names: list[str] = []
    name = next_paused(change, command.after)
    try:
        while name and len(names) < LISTED_MAX:
            names.append(name)
            name = next_paused(change, name)
    except Cold:
        pass  # the next command waits for the disk
    return PausedFifos(tuple(names), has_more=bool(name))
