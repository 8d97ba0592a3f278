"""The owner of a *line*: the jobs with one `order` value, in the order in which they joined (rule J21).

A line is a linked list of tickets, with one key for its ends and one for each ticket. So joining and leaving
cost the same at any length. All these keys lie in one partition, and an empty line has none.

`join`, `leave` and `reclaim` handle the commands of the jobs' owners, and `turn` handles the line's command
to its first job. `records.to_be_produced` gives a job its ticket.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.call import encode
from millpond._jobs.owner.change import Change, Write
from millpond._jobs.owner.commands import Answer, Done, Join, Later, Leave, Reclaim, Turn, Vacated
from millpond._jobs.owner.effects import Effect, Send
from millpond._jobs.owner.records import load, owned_of, save, to_be_produced, with_owned
from millpond._jobs.ownership import Ticket
from millpond._jobs.status import Status
from millpond.wire.jobs import JOB, NEVER_MS, Mark

_PROTECTED: Final = Mark(is_protected=True)


class Line(Struct, frozen=True, omit_defaults=True):
    """The ends of a line."""

    job: str
    """The job that has the first ticket."""
    first: str
    last: str
    is_told: bool = False
    """Whether that job knows that it is first."""


class _Link(Struct, frozen=True, omit_defaults=True):
    """A ticket's job, and the tickets next to it. For the first ticket, `before` means nothing."""

    job: str
    before: str = ""
    after: str = ""


decode_line: Final = json.Decoder(Line).decode
_decode_link: Final = json.Decoder(_Link).decode


def _link_key(ticket: str) -> str:
    return f"ticket:{ticket}"


def _read_link(change: Change, ticket: str) -> _Link:
    return _decode_link(change.value(_link_key(ticket)) or b"")


def _write_link(change: Change, ticket: str, link: _Link) -> None:
    change.write(_link_key(ticket), encode(link), mark=_PROTECTED)


def _read_line(change: Change, key: str) -> Line | None:
    value = change.value(key)
    return None if value is None else decode_line(value)


def _write_line(change: Change, key: str, line: Line) -> None:
    effects = () if line.is_told else (_turn_of(line),)
    has_other_owner = not change.partition.is_local(JOB + line.job)  # one partition is restored as a whole
    mark = Mark(is_protected=True, is_checked=has_other_owner, due_ms=0 if effects else NEVER_MS)
    change.add(Write(key, encode(line), mark=mark, effects=effects))


def _turn_of(line: Line) -> Send:
    return Send((Turn(line.job, line.first),))


def effects_of_line(change: Change, key: str, *, is_check: bool) -> list[Effect]:
    """Return the command that tells a line's first job of its turn, unless the job knows. A check tells it
    again, since a restore may have the job and its line at different moments.
    """
    line = _read_line(change, key)
    if line is None or (line.is_told and not is_check):
        return []
    return [_turn_of(line)]


def join(change: Change, command: Join) -> None:
    """Add a ticket at the end of its line, unless the line has it."""
    job, ticket, key = command.job, command.ticket, command.key
    line = _read_line(change, key)
    if line is None:
        _write_link(change, ticket, _Link(job))
        _write_line(change, key, Line(job, ticket, ticket))
    elif line.first == ticket:  # its job has forgotten that
        _write_line(change, key, replace(line, is_told=False))
    elif not change.has(_link_key(ticket)):
        _write_link(change, line.last, replace(_read_link(change, line.last), after=ticket))
        _write_link(change, ticket, _Link(job, before=line.last))
        _write_line(change, key, replace(line, last=ticket))


def leave(change: Change, command: Leave) -> None:
    """Remove a ticket, if its line has it."""
    _remove(change, command.key, command.ticket)


def reclaim(change: Change, command: Reclaim) -> Answer:
    """Say whether a job's descendants have all left their line."""
    return Later() if change.has(command.key) else Done()


def _remove(change: Change, key: str, ticket: str) -> None:
    line = _read_line(change, key)
    if line is None or not change.has(_link_key(ticket)):
        return
    link = _read_link(change, ticket)
    change.delete(_link_key(ticket))
    if line.first == line.last:
        change.delete(key)
    elif ticket == line.first:
        _write_line(change, key, Line(_read_link(change, link.after).job, link.after, line.last))
    else:
        _write_link(change, link.before, replace(_read_link(change, link.before), after=link.after))
        if link.after:
            _write_link(change, link.after, replace(_read_link(change, link.after), before=link.before))
        else:
            _write_line(change, key, replace(line, last=link.before))


def turn(change: Change, command: Turn) -> Answer:
    """Give a job its message, now that its ticket is first. The answer is Vacated if the job does not have
    this ticket.
    """
    status = load(change, command.job)
    ticket = None if status is None else owned_of(status).ticket
    spent = () if status is None else owned_of(status).spent_tickets
    if any(it.id == command.ticket and it.state == "lent" for it in spent):  # descendants still use its turn
        return Done()
    if status is None or ticket is None or ticket.id != command.ticket:
        return Vacated()
    if ticket.state != "first":
        ticket = replace(ticket, state="first", home=change.partition.home)
        save(change, to_be_produced(change, with_owned(status, ticket=ticket)))
    return Done()


def after_answer(status: Status, command: Join | Leave | Reclaim) -> Status:
    """Return a job's status after a line's owner has done this command."""
    owned = owned_of(status)
    if isinstance(command, Join):
        return with_owned(status, ticket=Ticket(command.line, command.ticket, "waiting"))
    others = [ticket for ticket in owned.spent_tickets if ticket.id != command.ticket]
    if isinstance(command, Reclaim):
        others += [Ticket(it.line, it.id) for it in owned.spent_tickets if it.id == command.ticket]
    return with_owned(status, spent_tickets=tuple(others))


def turn_answered(change: Change, key: str, command: Turn, answer: object) -> None:
    """Note that a line's first job knows of its turn, or remove a ticket that no job has."""
    line = _read_line(change, key)
    if line is None or line.first != command.ticket:
        return
    if isinstance(answer, Vacated):
        _remove(change, key, command.ticket)
    elif isinstance(answer, Done) and not line.is_told:
        _write_line(change, key, replace(line, is_told=True))
