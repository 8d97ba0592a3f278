"""The owner of a *FIFO*: the jobs with one `order` value, in the order in which they joined (rule J21).

A job's entry in a FIFO is its *ticket*, and the job with the first ticket has its *turn* to run. A FIFO is a
linked list, with one key for its ends and one for each ticket. So joining and leaving cost the same at any
length. All these keys lie in one partition, and an empty FIFO has none unless it is paused. The paused FIFOs
of a partition form another such list (rule J28).

`join`, `leave` and `reclaim` handle the commands of the jobs' owners, and `turn` handles the FIFO's command
to its first job. `records.to_be_produced` gives a job its ticket.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import count, islice
from operator import attrgetter
from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.call import encode
from millpond._jobs.owner.change import Change, Cold, Write
from millpond._jobs.owner.commands import (
    Answer,
    Done,
    Halted,
    Join,
    Later,
    Leave,
    Reclaim,
    Turn,
    Unknown,
    Vacated,
)
from millpond._jobs.owner.effects import Effect, Send
from millpond._jobs.owner.records import load, owned_of, save, to_be_produced, with_owned
from millpond._jobs.ownership import Ticket
from millpond._jobs.status import Status
from millpond.wire.errors import MillpondError
from millpond.wire.jobs import FIFO, JOB, NEVER_MS, Mark

EARLY_MESSAGES_MAX: Final = 8
"""How many jobs of a FIFO get early messages together. Each occupies a place in a worker while it waits."""
EARLY_MS: Final = 2000
"""How long an early message may wait for its job's turn and for a worker."""

_PROTECTED: Final = Mark(is_protected=True)


class Fifo(Struct, frozen=True, omit_defaults=True):
    """The ends of a FIFO. They are empty strings if it has no ticket."""

    job: str
    """The job that has the first ticket."""
    first: str
    last: str
    is_told: bool = False
    """Whether that job's owner has acknowledged the current `Turn` command."""
    paused_label: str | None = None
    """The order value, if a caller has paused it."""
    failed_label: str | None = None
    """The order value, if its first job has failed and keeps its ticket."""
    revision: int = 0
    """Orders the FIFO's `Turn` commands. It grows with each pause and resume, and when a job that keeps its
    ticket fails or is retried.
    """

    @property
    def label(self) -> str | None:
        """The order value if it is paused for either reason, and otherwise None."""
        return self.paused_label if self.failed_label is None else self.failed_label


_EMPTY: Final = Fifo("", "", "")


class _Link(Struct, frozen=True, omit_defaults=True):
    """A ticket's job, and the tickets next to it. For the first ticket, `before` means nothing."""

    job: str
    before: str = ""
    after: str = ""


decode_fifo: Final = json.Decoder(Fifo).decode
_decode_link: Final = json.Decoder(_Link).decode


def _link_key(ticket: str) -> str:
    return f"ticket:{ticket}"


def _read_link(change: Change, ticket: str) -> _Link:
    return _decode_link(change.value(_link_key(ticket)) or b"")


def _write_link(change: Change, ticket: str, link: _Link) -> None:
    change.write(_link_key(ticket), encode(link), mark=_PROTECTED)


def read_fifo(change: Change, key: str) -> Fifo:
    """Return the FIFO with this key, which is empty if the key is absent."""
    value = change.value(key)
    return _EMPTY if value is None else decode_fifo(value)


def write_fifo(change: Change, key: str, fifo: Fifo) -> None:
    """Store a FIFO, and keep the partition's list of paused FIFOs current."""
    is_paused = fifo.label is not None
    if is_paused != (read_fifo(change, key).label is not None):
        _list_as_paused(change, key.removeprefix(FIFO), is_paused=is_paused)
    if not (fifo.first or is_paused):
        change.delete(key)
        return
    effects = (_turn_of(fifo),) if fifo.first and not fifo.is_told else ()
    # A job in the same partition needs no periodic check, since a partition is restored as a whole.
    has_other_owner = bool(fifo.first) and not change.partition.is_local(JOB + fifo.job)
    mark = Mark(is_protected=True, is_checked=has_other_owner, due_ms=0 if effects else NEVER_MS)
    change.add(Write(key, encode(fifo), mark=mark, effects=effects))


def _paused_key(change: Change) -> str:
    """Return the key of the ends of the list of paused FIFOs. Its tickets are the names of those FIFOs."""
    return next(filter(change.partition.is_local, (f"paused:{number}" for number in count())))


def _list_as_paused(change: Change, name: str, *, is_paused: bool) -> None:
    key = _paused_key(change)
    ends = read_fifo(change, key)
    ends = _appended(change, ends, "", name) if is_paused else _unlinked(change, ends, name)
    change.write(key, encode(ends) if ends.first else None, mark=_PROTECTED if ends.first else None)


def next_paused(change: Change, name: str) -> str:
    """Name the paused FIFO that follows this one, or return "" after the last. For a FIFO that is not paused,
    name the first. Raises Cold.
    """
    if change.has(_link_key(name)):
        return _read_link(change, name).after
    return read_fifo(change, _paused_key(change)).first


def _turn_of(fifo: Fifo) -> Send:
    return Send((Turn(fifo.job, fifo.first, fifo.revision, is_paused=fifo.paused_label is not None),))


def effects_of_fifo(change: Change, key: str, *, is_check: bool) -> list[Effect]:
    """Return the command that tells a FIFO's first job of its turn, unless the job knows. A check tells it
    again, since a restore may have the job and its FIFO at different moments.
    """
    fifo = read_fifo(change, key)
    if not fifo.first or (fifo.is_told and not is_check):
        return []
    return [_turn_of(fifo)]


def join(change: Change, command: Join) -> Answer:
    """Add a ticket at the end of its FIFO, unless the FIFO has it."""
    if command.after and not change.has(_link_key(command.after)):  # not joined yet, or already gone
        return Unknown()
    fifo = stored = read_fifo(change, command.key)
    if command.revision > fifo.revision:  # its job has failed or was retried
        fifo = replace(fifo, revision=command.revision, is_told=False)
    if not change.has(_link_key(command.ticket)):
        fifo = _appended(change, fifo, command.job, command.ticket)
    elif fifo.first == command.ticket and fifo.label is None:  # its job has missed the `Turn`
        fifo = replace(fifo, is_told=False)
    if fifo != stored:
        write_fifo(change, command.key, fifo)
    return Done()


def join_rejected(change: Change, status: Status) -> None:
    """Let a job join unconditionally once its predecessor has joined, since that one may have left again."""
    ticket = owned_of(status).ticket
    assert ticket is not None, "the command follows from the ticket"
    assert ticket.after is not None, "no other ticket is rejected"
    job, name = ticket.after
    predecessor = load(change, job)
    earlier = None if predecessor is None else owned_of(predecessor).ticket
    if earlier is None or (earlier.id, earlier.state) != (name, "joining"):
        save(change, with_owned(status, ticket=replace(ticket, after=None)))


def leave(change: Change, command: Leave) -> None:
    """Remove a ticket, if its FIFO has it."""
    _remove(change, command.key, command.ticket)


def reclaim(change: Change, command: Reclaim) -> Answer:
    """Say whether a job's descendants have all left their FIFO."""
    return Later() if change.has(command.key) else Done()


def _remove(change: Change, key: str, ticket: str) -> None:
    fifo = read_fifo(change, key)
    if fifo.first and change.has(_link_key(ticket)) and (rest := _unlinked(change, fifo, ticket)) != fifo:
        write_fifo(change, key, rest)


def _appended(change: Change, fifo: Fifo, job: str, ticket: str) -> Fifo:
    """Link a ticket at the end of a FIFO. Returns the FIFO, which the caller has to write."""
    _write_link(change, ticket, _Link(job, before=fifo.last))
    if not fifo.first:
        return replace(fifo, job=job, first=ticket, last=ticket, is_told=False)
    _write_link(change, fifo.last, replace(_read_link(change, fifo.last), after=ticket))
    return replace(fifo, last=ticket)


def _unlinked(change: Change, fifo: Fifo, ticket: str) -> Fifo:
    """Take a ticket out of a FIFO. Returns the FIFO, which the caller has to write."""
    link = _read_link(change, ticket)
    change.delete(_link_key(ticket))
    if ticket == fifo.first:
        job = link.after and _read_link(change, link.after).job
        last = link.after and fifo.last
        return Fifo(job, link.after, last, paused_label=fifo.paused_label, revision=fifo.revision)
    _write_link(change, link.before, replace(_read_link(change, link.before), after=link.after))
    if not link.after:
        return replace(fifo, last=link.before)
    _write_link(change, link.after, replace(_read_link(change, link.after), before=link.before))
    return fifo


def turn(change: Change, command: Turn) -> Answer:
    """Give a job its message, now that its ticket is first, unless its FIFO is paused. The answer is Vacated
    if the job does not have this ticket, and Halted if it has kept the ticket through a failure.
    """
    status = load(change, command.job)
    ticket = None if status is None else owned_of(status).ticket
    spent = () if status is None else owned_of(status).spent_tickets
    if any(it.id == command.ticket and it.state == "lent" for it in spent):  # descendants still use its turn
        return Done()
    if status is None or ticket is None or ticket.id != command.ticket:
        return Vacated()
    if command.revision >= ticket.revision:
        told = replace(ticket, revision=command.revision, is_paused=command.is_paused)
        if ticket.state != "first" and not (command.is_paused or status.is_final):
            told = replace(told, state="first", home=change.partition.home)
            first = with_owned(status, ticket=told)
            save(change, first if status.has_early_message else to_be_produced(change, first))
        elif told != ticket:
            save(change, with_owned(status, ticket=told))
    return Halted(status.call.pause_label or "") if status.is_final else Done()


def produce_early(change: Change, ending: Status, wanted: int) -> None:
    """Give early messages to the jobs behind one that is about to end (rule J30)."""
    followers: list[Status] = []
    with suppress(Cold, MillpondError, ValueError):  # another job's record must not hold up this end
        followers += islice(_followers(change, ending), min(wanted, EARLY_MESSAGES_MAX))
    if len(followers) > 1:  # one message alone would share no write
        for status in followers:
            token = change.tokens[JOB + status.call.id] = change.new_id()
            save(change, with_owned(status, token=token, place="", wake_ms=change.now_ms + EARLY_MS))


def _followers(change: Change, ending: Status) -> Iterator[Status]:
    """Yield the jobs behind this one, while they have its task, lane, priority and owner, and no early
    message.
    """
    own = owned_of(ending).ticket
    if (
        own is None
        or not change.has(_link_key(own.id))
        or read_fifo(change, FIFO + own.fifo).label is not None
    ):
        return
    kind = attrgetter("call.task", "call.lane", "call.priority")
    link = _read_link(change, own.id)
    while name := link.after:
        link = _read_link(change, name)
        status = load(change, link.job)
        if status is None or status.is_final or status.has_early_message or kind(status) != kind(ending):
            return
        ticket = owned_of(status).ticket
        if ticket is None or (ticket.id, ticket.state) != (name, "waiting"):
            return
        yield status


def after_answer(status: Status, command: Join | Leave | Reclaim) -> Status:
    """Return a job's status after a FIFO's owner has done this command."""
    owned = owned_of(status)
    if isinstance(command, Join):
        assert owned.ticket is not None, "the command follows from the ticket"
        return with_owned(status, ticket=replace(owned.ticket, state="waiting", after=None))
    others = [ticket for ticket in owned.spent_tickets if ticket.id != command.ticket]
    if isinstance(command, Reclaim):
        others += [Ticket(it.fifo, it.id) for it in owned.spent_tickets if it.id == command.ticket]
    return with_owned(status, spent_tickets=tuple(others))


def turn_answered(change: Change, key: str, command: Turn, answer: object) -> None:
    """Note that a FIFO's first job knows of its turn or has failed, or remove a ticket that no job has."""
    fifo = read_fifo(change, key)
    if fifo.first != command.ticket:
        return
    if isinstance(answer, Vacated):
        _remove(change, key, command.ticket)
    elif isinstance(answer, Done | Halted) and command.revision == fifo.revision:
        told = replace(fifo, is_told=True, failed_label=answer.label if isinstance(answer, Halted) else None)
        if told != fifo:
            write_fifo(change, key, told)
