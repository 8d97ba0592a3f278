"""Encodes the requests of a partition's leader to a group's coordinators on another broker, and the replies.

A message is one or more lines, each encoded like an event of the coordinator's log. The first line says what
kind of message it is, and any further lines hold a change or a state. As with events, fields may only be
added at the end, with defaults.

`queues/coordinator.py` sends and receives these messages. A backup stores a queue's state in the same form as
a reply (`queues/backup.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from millpond_broker.core.coordination import Event, EventCodec
from millpond_broker.core.groups.requests import ClaimName, ReleaseName
from millpond_broker.core.queues import events as e
from millpond_broker.core.queues.deferred.store import Piece
from millpond_broker.core.queues.holders import ANYBODY, HoldersChange
from millpond_broker.core.queues.machine import (
    DeleteProgress,
    Granted,
    Loaded,
    LoadProgress,
    ReadProgress,
    StoreProgress,
    change_of,
    changed,
    moves_of,
    piece_of,
)
from millpond_broker.core.queues.progress import Change, Progress
from millpond_broker.core.queues.rate_shares import AskShare, Share
from millpond_broker.core.queues.truncations import ProgressTruncation
from millpond_broker.core.storage.leader_epochs import History


class _Load(NamedTuple):
    """A `LoadProgress`, with flat fields."""

    group: str
    topic_id: str
    partition: int
    log_end: int
    epochs: tuple[int, ...]
    epoch_starts: tuple[int, ...]
    wants_truncations: bool = False


class _Read(NamedTuple):
    """A `ReadProgress`, with flat fields. Without `epochs`, it has no history."""

    group: str
    topic_id: str
    partition: int
    only_if_small: bool = False
    log_end: int = 0
    epochs: tuple[int, ...] = ()
    epoch_starts: tuple[int, ...] = ()


class _Store(NamedTuple):
    """The first line of a `StoreProgress`. The events of its change follow."""

    load: int


class _Claim(NamedTuple):
    """The first line of a `StoreProgress` whose change has claims, in place of `_Store`."""

    load: int
    claims: tuple[int, ...]
    weight: int


class _Loaded(NamedTuple):
    """The first line of a `Loaded`. The events that rebuild its progress follow."""

    load: int
    holders: tuple[int, ...] = (ANYBODY,)
    truncation_offsets: tuple[int, ...] = ()
    truncation_loads: tuple[int, ...] = ()
    clock_ms: int = 0


class _Done(NamedTuple):
    """The reply None."""


_CODEC: Final = EventCodec(
    {
        "load": _Load,
        "store": _Store,
        "loaded": _Loaded,
        "done": _Done,
        "changed": e.ProgressChanged,
        # From feature level 4 on.
        "delete": DeleteProgress,
        "claim-name": ClaimName,
        "release-name": ReleaseName,
        "read": _Read,
        "extended": e.ProgressExtended,
        # From feature level 10 on.
        "marked": e.ProgressMarked,
        "claim": _Claim,
        "granted": Granted,
        # From feature level 11 on.
        "holders": HoldersChange,
        "moved": e.ProgressMoved,
        "page": e.PageStored,
        "ask-share": AskShare,
        "share": Share,
    }
)

Naming = ClaimName | ReleaseName
"""Requests to the coordinator of consumer groups, which keeps all names (rule G2)."""
Request = LoadProgress | StoreProgress | ReadProgress | DeleteProgress | AskShare | Naming
Answer = Loaded | Granted | Share | None


def group_of(request: Request) -> str:
    """The group that a request is about."""
    if isinstance(request, LoadProgress | StoreProgress | ReadProgress):
        group, _, _ = request.key
        return group
    return request.group


def encode_request(request: Request) -> bytes:
    """Encode a request to the queue coordinator."""
    if isinstance(request, DeleteProgress | AskShare | ClaimName | ReleaseName):
        return _CODEC.encode(request)
    if isinstance(request, LoadProgress):
        epochs, starts = zip(*request.epochs, strict=True)
        return _CODEC.encode(_Load(*request.key, request.log_end, epochs, starts, request.wants_truncations))
    if isinstance(request, ReadProgress):
        read = _Read(*request.key, request.only_if_small)
        if request.history is not None:
            epochs, starts = zip(*request.history.epochs, strict=True)
            read = read._replace(log_end=request.history.log_end, epochs=epochs, epoch_starts=starts)
        return _CODEC.encode(read)
    claims = tuple(request.change.claims)
    first = _Claim(request.load, claims, request.weight) if claims else _Store(request.load)
    events = changed(request.key, request.step, request.change)
    if request.holders is not None:
        events.append(request.holders)
    return _encode_events(first, *events)


def decode_request(data: bytes) -> Request:
    """The inverse of `encode_request`. Raises UnsupportedFormat."""
    first, *others = map(_CODEC.decode, data.split(b"\n"))
    if isinstance(first, DeleteProgress | AskShare | ClaimName | ReleaseName):
        return first
    if isinstance(first, _Load):
        epochs = tuple(zip(first.epochs, first.epoch_starts, strict=True))
        key = first.group, first.topic_id, first.partition
        return LoadProgress(key, epochs, first.log_end, first.wants_truncations)
    if isinstance(first, _Read):
        epochs = tuple(zip(first.epochs, first.epoch_starts, strict=True))
        history = History(epochs, first.log_end) if epochs else None
        return ReadProgress((first.group, first.topic_id, first.partition), first.only_if_small, history)
    step = next(event for event in others if isinstance(event, e.ProgressChanged))
    holders = next((event for event in others if isinstance(event, HoldersChange)), None)
    key = step.group, step.topic_id, step.partition
    if isinstance(first, _Claim):
        change = _change_from_events(others)._replace(claims=first.claims)
        return StoreProgress(key, first.load, step.step, change, first.weight, holders)
    assert isinstance(first, _Store), "there is no other kind"
    return StoreProgress(key, first.load, step.step, _change_from_events(others), holders=holders)


def encode_reply(reply: Answer) -> bytes:
    """Encode a reply of the queue coordinator."""
    return b"\n".join(reply_parts(reply))


def reply_parts(reply: Answer) -> Iterator[bytes]:
    """Encode a reply in small parts. All but the first are pages of deferred records, for `add_pages`."""
    if reply is None or isinstance(reply, Granted | Share):
        yield _CODEC.encode(reply or _Done())
        return
    key = "", "", 0  # whoever asked knows the group and the partition
    truncation_offsets = tuple(offset for offset, _ in reply.truncations)
    truncation_loads = tuple(load for _, load in reply.truncations)
    first = _Loaded(reply.load, reply.holders, truncation_offsets, truncation_loads, reply.clock_ms)
    yield _encode_events(first, *changed(key, 0, reply.progress.whole()))
    for piece in reply.progress.deferred.pieces():
        yield _CODEC.encode(e.PageStored._make(key + piece))


def add_pages(progress: Progress, data: bytes) -> None:
    """Add the later parts of a reply, one on each line, to the progress from its first part."""
    progress.apply(Change(pages=[decode_piece(line) for line in data.splitlines()]))


def decode_piece(line: bytes) -> Piece:
    """Decode a later part of a state. Raises ValueError and UnsupportedFormat."""
    event = _CODEC.decode(line)
    if not isinstance(event, e.PageStored):
        raise ValueError("a page was expected")  # noqa: TRY004 - the data is wrong
    return piece_of(event)


def decode_head(lines: list[bytes]) -> tuple[Loaded, list[bytes]]:
    """Decode the lines of a state up to its first page of deferred records.

    Returns the state without those records, and the remaining lines. Raises ValueError and UnsupportedFormat.
    """
    events = [*takewhile(lambda event: not isinstance(event, e.PageStored), map(_CODEC.decode, lines))]
    if not (events and isinstance(events[0], _Loaded)):
        raise ValueError("it does not begin as a state does")
    progress = Progress()
    progress.apply(_change_from_events(events[1:]))
    return Loaded(0, progress, clock_ms=events[0].clock_ms), lines[len(events) :]


def decode_reply(data: bytes) -> Answer:
    """The inverse of `encode_reply`. Raises UnsupportedFormat."""
    first, *others = map(_CODEC.decode, data.split(b"\n"))
    if isinstance(first, _Done):
        return None
    if isinstance(first, Granted | Share):
        return first
    assert isinstance(first, _Loaded), "there are four kinds of replies"
    progress = Progress()
    progress.apply(_change_from_events(others))
    truncations = tuple(map(ProgressTruncation, first.truncation_offsets, first.truncation_loads))
    return Loaded(first.load, progress, first.holders, truncations, first.clock_ms)


def _encode_events(*parts: Event) -> bytes:
    return b"\n".join(map(_CODEC.encode, parts))


def _change_from_events(events: Sequence[Event]) -> Change:
    """Decode one change from the events that `changed` has made of it."""
    (change,) = (event for event in events if isinstance(event, e.ProgressChanged))
    extended = next((event for event in events if isinstance(event, e.ProgressExtended)), None)
    marks = next((event for event in events if isinstance(event, e.ProgressMarked)), None)
    return change_of(change, extended, marks)._replace(
        moves=tuple(
            move for event in events if isinstance(event, e.ProgressMoved) for move in moves_of(event)
        ),
        pages=tuple(piece_of(event) for event in events if isinstance(event, e.PageStored)),
    )
