"""The *head* of a standby: all that a mirror needs after a crash, and a promotion at any time (rule M2).

A head is JSON. Its large parts, such as the states of queues, are *blobs*: values that are staged once, and
named by their digest for as long as they stay the same.

`mirror._staging` reads and writes heads.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final, NamedTuple

from millpond._core.backup import snapshot as snapshots
from millpond._core.backup.snapshot import Chain, Snapshot
from millpond.wire.errors import UnsupportedFormat

FORMAT: Final = 1
BLOB: Final = "blob:"
"""The prefix of a blob's name, which is also the `file` of a piece of scheduled messages."""
INLINE_CHARACTERS_MAX: Final = 300
"""A queue's state of up to this size lies in the head."""
INLINE_SNAPSHOT_BYTES_MAX: Final = 1 << 20
"""So does a snapshot of up to this size. A head has to fit into one answer of a broker."""
NOTES_MAX: Final = 20


class Moment(NamedTuple):
    """A complete moment of the source."""

    snapshot: Snapshot
    at_ms: int
    """It has all that was acknowledged before this time, by the standby's clock."""
    stable_ends: Mapping[str, list[int]]
    """For each topic, up to where each partition is applied before a promotion."""
    copy_ids: Mapping[str, str]
    """For each topic, the copy that the snapshot describes."""
    deleted_ms: Mapping[str, int]
    """For each topic that the snapshot only keeps, when the source was found to have deleted it."""


class Mark(NamedTuple):
    """What is known about the latest records that were appended directly to a partition."""

    epoch: int
    """Their leader epoch in the source."""
    chain: Chain


class Loss(NamedTuple):
    """The source has lost data since the last complete moment."""

    id: str
    """By which an operator accepts it."""
    evidence: str


class Erasure(NamedTuple):
    """An erasure of the source that the standby has yet to begin (rule E6). Bytes are in hexadecimal."""

    salt: str
    digests: str
    ends: Sequence[tuple[str, Sequence[int]]]
    """The ids of the source's topics, each with the offsets before which the keys' records are erased."""


class SourceMetadata(NamedTuple):
    """What shows whether a source's metadata continue earlier ones."""

    cluster: str
    version: int
    starts: Mapping[int, int]
    """For the start of each broker, the version at which it has registered."""


@dataclass(kw_only=True)
class Head:
    """The state of a standby. A *copy* is one history of one topic of the source (rule M3)."""

    source: str
    """The id of the source cluster; empty until a mirror has begun."""
    complete: Moment | None = None
    unfinished: Snapshot | None = None
    """The records that are staged for the next moment."""
    generations: dict[str, int] = field(default_factory=dict)
    """By the id of a source's topic, how often it had to be copied anew."""
    placed: dict[str, tuple[str, str]] = field(default_factory=dict)
    """For each topic that the mirror has created: the id of its copy, and its id in the standby."""
    marks: dict[str, dict[str, Mark]] = field(default_factory=dict)
    """By copy and partition, for those that are filled directly."""
    schemas: str = ""
    """The digest of the schemas that the standby has got."""
    administrators: list[str] | None = None
    """The principals that could administer the standby when its mirror began. None until they are known."""
    copied_grants: list[str] = field(default_factory=list)
    """The grants of those principals that have come from the source, and may go when the source drops them.
    """
    notes: list[tuple[int, str]] = field(default_factory=list)
    gaps: int = 0
    source_version: int = 0
    """The version of the source's metadata when the last moment was completed."""
    source_starts: list[int] = field(default_factory=list)
    """The starts of the source's brokers that were registered at that version."""
    loss: Loss | None = None
    is_exposed: bool = False
    """Whether the source requires credentials, and the standby does not."""
    source_quotas: dict[str, dict[str, int]] | None = None
    """The limits of each tenant before a promotion raised any. None until a promotion needs them."""
    last_erasure: int = 0
    """The number of the source's latest erasure that the mirror has seen."""
    erasures: list[Erasure] = field(default_factory=list)
    """They are due once the complete moment has `last_erasure`."""

    @property
    def has_outdated_moment(self) -> bool:
        """Whether the complete moment is from before an erasure, so that what it stages may be erased."""
        return self.complete is not None and self.complete.snapshot.last_erasure != self.last_erasure

    def add_note(self, now_ms: int, text: str) -> bool:
        """Keep something for operators, unless it is kept already. Returns whether it is new."""
        if any(text == known for _, known in self.notes):
            return False
        self.notes = [*self.notes, (now_ms, text)][-NOTES_MAX:]
        return True


def has_forked(head: Head, metadata: SourceMetadata) -> bool:
    """Whether a broker has registered before the last moment's version, although that moment did not see it.
    Its cluster was then started on earlier metadata, however far they have come since.
    """
    if metadata.cluster != head.source or metadata.version < head.source_version or not head.source_starts:
        return False
    earlier = {start for start, version in metadata.starts.items() if version <= head.source_version}
    return not earlier.issubset(head.source_starts)


def blob_name(data: bytes) -> str:
    return BLOB + hashlib.blake2b(data, digest_size=16).hexdigest()


def encode_json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), sort_keys=True).encode()


def values_of(head: Head, put: Callable[[bytes], str]) -> dict[str, Any]:
    """Return a head as JSON values. `put` stages a blob, and returns its name."""
    values = {each.name: getattr(head, each.name) for each in fields(head)}
    if head.complete is not None:
        values["complete"] = head.complete._asdict() | {"snapshot": _stored(head.complete.snapshot, put)}
    if head.unfinished is not None:
        values["unfinished"] = _stored(head.unfinished, put)
    values["erasures"] = head.erasures and put(encode_json(head.erasures))
    return values | {"format": FORMAT}


def head_of(values: Mapping[str, Any], blobs: Mapping[str, bytes]) -> Head:
    """The reverse of `values_of`, given its blobs. Raises UnsupportedFormat."""
    check_format(values)
    head = Head(**{each.name: values[each.name] for each in fields(Head) if each.name in values})
    head.loss = head.loss and Loss(*head.loss)
    if values["complete"] is not None:
        head.complete = Moment(
            **values["complete"] | {"snapshot": _loaded(values["complete"]["snapshot"], blobs)}
        )
    if values["unfinished"] is not None:
        head.unfinished = _loaded(values["unfinished"], blobs)
    head.placed = {name: (copy_id, topic_id) for name, (copy_id, topic_id) in head.placed.items()}
    head.marks = {
        copy_id: {number: Mark(epoch, Chain(*chain)) for number, (epoch, chain) in marks.items()}
        for copy_id, marks in head.marks.items()
    }
    head.notes = [(at_ms, text) for at_ms, text in head.notes]
    if head.erasures:
        head.erasures = [Erasure(*each) for each in json.loads(blobs[values["erasures"]])]
    return head


def check_format(values: Mapping[str, Any]) -> None:
    """Raise UnsupportedFormat for the head of a later version."""
    if values["format"] > FORMAT:
        raise UnsupportedFormat(what="a newer millpond has written this standby; use that version")


def _stored(snapshot: Snapshot, put: Callable[[bytes], str]) -> str:
    queues = []
    for queue in snapshot.queues:
        is_large = len(queue.progress) > INLINE_CHARACTERS_MAX
        queues.append(queue._replace(progress=put(queue.progress.encode())) if is_large else queue)
    requests = {kind: put(encode_json(its)) for kind, its in snapshot.requests.items()}
    data = snapshots.encode(replace(snapshot, queues=tuple(queues), requests=requests))
    return put(data) if len(data) > INLINE_SNAPSHOT_BYTES_MAX else data.decode()


def _loaded(text: str, blobs: Mapping[str, bytes]) -> Snapshot:
    snapshot = snapshots.decode(blobs[text] if text.startswith(BLOB) else text.encode())
    queues = []
    for queue in snapshot.queues:
        is_blob = queue.progress.startswith(BLOB)  # base64 has no colon
        queues.append(queue._replace(progress=blobs[queue.progress].decode()) if is_blob else queue)
    requests = {kind: json.loads(blobs[name]) for kind, name in snapshot.requests.items()}
    return replace(snapshot, queues=tuple(queues), requests=requests)
