"""The owner of a *line*: the jobs with one `order` value, in the order in which they joined (rule J21).

A line is a linked list of tickets, with one key for its ends and one for each ticket. So joining and leaving
cost the same at any length. All these keys lie in one partition, and an empty line has none unless it
is paused. The paused lines of a partition form another such list (rule J28).

`join`, `leave` and `reclaim` handle the commands of the jobs' owners, and `turn` handles the line's command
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
from millpond.wire.jobs import JOB, LINE, NEVER_MS, Mark

EARLY_MESSAGES_MAX: Final = 8
"""How many jobs of a line get early messages together. Each occupies a place in a worker while it waits."""
EARLY_MS: Final = 2000
"""How long an early message may wait for its job's turn and for a worker."""

_PROTECTED: Final = Mark(is_protected=True)


class Line(Struct, frozen=True, omit_defaults=True):
    """The ends of a line. They are empty strings if it has no ticket."""

    job: str
    """The job that has the first ticket."""
    first: str
    last: str
    is_told: bool = False
    """Whether that job knows that it is first, and whether the line is paused."""
    paused_label: str | None = None
    """The line's value, if a caller has paused it."""
    failed_label: str | None = None
    """The line's value, if its first job has failed and keeps its ticket."""
    revision: int = 0
    """Grows with each pause, resume, kept failure and retry of that. It orders the line's `Turn` commands."""

    @property
    def label(self) -> str | None:
        """The line's value if it is paused for either reason, and otherwise None."""
        return self.paused_label if self.failed_label is None else self.failed_label


_EMPTY: Final = Line("", "", "")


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


def read_line(change: Change, key: str) -> Line:
    """Return the line with this key, which is empty if the key is absent."""
    value = change.value(key)
    return _EMPTY if value is None else decode_line(value)


def write_line(change: Change, key: str, line: Line) -> None:
    """Store a line, and keep the partition's list of paused lines current."""
    is_paused = line.label is not None
    if is_paused != (read_line(change, key).label is not None):
        _list_as_paused(change, key.removeprefix(LINE), is_paused=is_paused)
    if not (line.first or is_paused):
        change.delete(key)
        return
    effects = (_turn_of(line),) if line.first and not line.is_told else ()
    # One partition is restored as a whole.
    has_other_owner = bool(line.first) and not change.partition.is_local(JOB + line.job)
    mark = Mark(is_protected=True, is_checked=has_other_owner, due_ms=0 if effects else NEVER_MS)
    change.add(Write(key, encode(line), mark=mark, effects=effects))


def _paused_key(change: Change) -> str:
    """Return the key of the ends of the list of paused lines. Its tickets are the names of those lines."""
    return next(filter(change.partition.is_local, (f"paused:{number}" for number in count())))


def _list_as_paused(change: Change, name: str, *, is_paused: bool) -> None:
    key = _paused_key(change)
    ends = read_line(change, key)
    ends = _appended(change, ends, "", name) if is_paused else _unlinked(change, ends, name)
    change.write(key, encode(ends) if ends.first else None, mark=_PROTECTED if ends.first else None)


def next_paused(change: Change, name: str) -> str:
    """Name the paused line that follows this one, or return "" after the last. For a line that is not paused,
    name the first. Raises Cold.
    """
    if change.has(_link_key(name)):
        return _read_link(change, name).after
    return read_line(change, _paused_key(change)).first


def _turn_of(line: Line) -> Send:
    return Send((Turn(line.job, line.first, line.revision, is_paused=line.paused_label is not None),))


def effects_of_line(change: Change, key: str, *, is_check: bool) -> list[Effect]:
    """Return the command that tells a line's first job of its turn, unless the job knows. A check tells it
    again, since a restore may have the job and its line at different moments.
    """
    line = read_line(change, key)
    if not line.first or (line.is_told and not is_check):
        return []
    return [_turn_of(line)]


def join(change: Change, command: Join) -> Answer:
    """Add a ticket at the end of its line, unless the line has it."""
    if command.after and not change.has(_link_key(command.after)):  # it has not come yet, or has left
        return Unknown()
    line = stored = read_line(change, command.key)
    if command.revision > line.revision:  # its job has failed or was retried
        line = replace(line, revision=command.revision, is_told=False)
    if not change.has(_link_key(command.ticket)):
        line = _appended(change, line, command.job, command.ticket)
    elif line.first == command.ticket and line.label is None:  # its job has forgotten that
        line = replace(line, is_told=False)
    if line != stored:
        write_line(change, command.key, line)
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
    """Remove a ticket, if its line has it."""
    _remove(change, command.key, command.ticket)


def reclaim(change: Change, command: Reclaim) -> Answer:
    """Say whether a job's descendants have all left their line."""
    return Later() if change.has(command.key) else Done()


def _remove(change: Change, key: str, ticket: str) -> None:
    line = read_line(change, key)
    if line.first and change.has(_link_key(ticket)) and (rest := _unlinked(change, line, ticket)) != line:
        write_line(change, key, rest)


def _appended(change: Change, line: Line, job: str, ticket: str) -> Line:
    """Link a ticket at the end of a line. Returns the line, which the caller has to write."""
    _write_link(change, ticket, _Link(job, before=line.last))
    if not line.first:
        return replace(line, job=job, first=ticket, last=ticket, is_told=False)
    _write_link(change, line.last, replace(_read_link(change, line.last), after=ticket))
    return replace(line, last=ticket)


def _unlinked(change: Change, line: Line, ticket: str) -> Line:
    """Take a ticket out of a line. Returns the line, which the caller has to write."""
    link = _read_link(change, ticket)
    change.delete(_link_key(ticket))
    if ticket == line.first:
        job = link.after and _read_link(change, link.after).job
        last = link.after and line.last
        return Line(job, link.after, last, paused_label=line.paused_label, revision=line.revision)
    _write_link(change, link.before, replace(_read_link(change, link.before), after=link.after))
    if not link.after:
        return replace(line, last=link.before)
    _write_link(change, link.after, replace(_read_link(change, link.after), before=link.before))
    return line


def turn(change: Change, command: Turn) -> Answer:
    """Give a job its message, now that its ticket is first, unless its line is paused. The answer is Vacated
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
    """Yield the jobs behind this one, while they are like it, have this owner, and have no early message."""
    own = owned_of(ending).ticket
    if (
        own is None
        or not change.has(_link_key(own.id))
        or read_line(change, LINE + own.line).label is not None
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
    """Return a job's status after a line's owner has done this command."""
    owned = owned_of(status)
    if isinstance(command, Join):
        assert owned.ticket is not None, "the command follows from the ticket"
        return with_owned(status, ticket=replace(owned.ticket, state="waiting", after=None))
    others = [ticket for ticket in owned.spent_tickets if ticket.id != command.ticket]
    if isinstance(command, Reclaim):
        others += [Ticket(it.line, it.id) for it in owned.spent_tickets if it.id == command.ticket]
    return with_owned(status, spent_tickets=tuple(others))


def turn_answered(change: Change, key: str, command: Turn, answer: object) -> None:
    """Note that a line's first job knows of its turn or has failed, or remove a ticket that no job has."""
    line = read_line(change, key)
    if line.first != command.ticket:
        return
    if isinstance(answer, Vacated):
        _remove(change, key, command.ticket)
    elif isinstance(answer, Done | Halted) and command.revision == line.revision:
        told = replace(line, is_told=True, failed_label=answer.label if isinstance(answer, Halted) else None)
        if told != line:
            write_line(change, key, told)
