"""The owner's side of a job's history: its chunks, its signals, and the groups of jobs that it waits for.

A history is a *head* and its *parts*. The owner never replays it. Besides the chunks, it keeps only what it
needs to decide a race: the state of each signal, and which members of each group have ended.

Each key costs its leader memory, so a history takes as few keys as it can. It has one of three forms:

- A small history of a job that runs is one key: the head, with its parts inside. A step then does not rewrite
  the job's record, for which callers wait.
- A small history of a job that sleeps or has ended lies in the job's record. The next change makes it a key
  again, and that key counts from then on.
- A large history has a key for each part, so that a step writes no more than its own chunk and the head.

All keys lie in the partition of the job's record, and are named by `history.run_of`. The handlers in
`running`, `batches` and `finalizing` each make a `Steps` for their command.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Final, Literal

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, encode
from millpond._jobs.history import Entry, decode_chunk, digest_of, run_of
from millpond._jobs.ids import id_of_named_batch
from millpond._jobs.owner.change import Change, Cold
from millpond._jobs.owner.channels import Channels
from millpond._jobs.owner.commands import CUT, Page
from millpond._jobs.owner.records import HEAD, load, owned_of, with_owned
from millpond._jobs.ownership import Children
from millpond._jobs.status import JOB, Status
from millpond.wire.errors import InvalidRequest
from millpond.wire.jobs import NEVER_MS, Mark

SMALL_BYTES: Final = 4096
"""Up to this size, a head has its parts inside."""
MEMBERS_PER_CHUNK: Final = 128
"""How many members of a group one part, a *member chunk*, has. Counting a single member
rewrites about 3 KB.
"""
MEMBERS_MAX: Final = 10_000_000
"""The most members of a group. The bound exists because all its member chunks are deleted in one change."""
SIGNAL_PARTS: Final = 64
"""How many parts the states of a job's signals are spread over."""
PAGE_CHUNKS: Final = 500
PAGE_BYTES: Final = 256 << 10
"""A page of chunks ends when it has this many, or this size."""
WHOLE_BYTES: Final = 1 << 20
"""Up to this size, a history gives all its values also to a reader who needs only the small ones."""
READ_BYTES: Final = 2 << 20
"""A page also ends when this much was read for it, although its large values are left out."""
REMOVED_TOGETHER: Final = 500
"""How many chunks of a forgotten job are deleted in one change."""
RECHECK_MS: Final = 3_600_000
"""When to check again, if a history is due for removal but its job still has a record."""

BATCH: Final = ""
"""Stands for the name of a step where a group is the batch of a continuation."""

CHUNK_PREFIX: Final = "slot:"
"""Stored keys and fields call a chunk of a history a *slot*."""
_PROTECTED: Final = Mark(is_protected=True)


class Head(Struct, omit_defaults=True):
    """What the owner knows about one history. In the stored names of the fields, a slot is a chunk."""

    job: str
    slots: int = 0
    """How many chunks the current run has."""
    first_slot: int = 0
    """The stored number of that run's first chunk."""
    removed_slots: int = 0
    """The chunks from this number up to `first_slot` are of earlier runs, and are still to be deleted."""
    size_bytes: int = 0
    signals: int = 0
    """How many signals the current run has got, including those that were replaced."""
    wakes: int = 0
    """As in `Page`."""
    advanced_at: int = 0
    """As in `Page`."""
    generation: int = 0
    """How often the job was retried from a step, or has begun a new run."""
    is_overfull: bool = False
    """Whether the result of a child was left out for lack of room."""
    groups: dict[str, str] = {}
    """The id of each group by the name of its step. The batch of a continuation has the name `BATCH`."""
    last_store: str = ""
    """The delivery and the number of the latest `Store`, so that a repeat of it adds no chunk."""
    messages: int = 0
    """The number of the latest message that the job has got."""
    unread: int = 0
    """How many messages wait in the job's channels."""
    remove_ms: int = NEVER_MS
    """When the job's record may be gone, so that the history can go too."""
    parts: dict[str, Raw] | None = None
    """The parts of a small history by name. None: each part has its own key."""

    @property
    def has_earlier_chunks(self) -> bool:
        """Whether chunks of earlier runs are still to be deleted."""
        return self.removed_slots < self.first_slot


class SignalState(Struct, frozen=True, omit_defaults=True):
    """What decides the race between a signal and its deadline. `digest` is that of a sent signal's value."""

    state: Literal["waiting", "sent", "timed_out"]
    until_ms: int | None = None
    digest: str = ""
    is_replaceable: bool = False
    """Whether no wait has accepted the signal. That is unknown for one that an earlier release has stored."""


class Group(Struct, omit_defaults=True):
    """The jobs that one job waits for: the children of a step, or a batch. Their ids follow from the group's
    id.
    """

    size: int
    collects: bool = True
    """Whether a member counts however it ends, and not only when it is done."""
    counted: int = 0
    first_chunk: int = 0
    """The first member chunk that may have an uncounted member."""
    enqueued_ms: int = 0
    sent: int = 0
    """How many members of a batch its caller has enqueued."""
    give_up_ms: int = 0
    """When that caller counts as dead."""
    round: int = 0
    """For children: only the ends that were asked for in this round count."""

    def indexes_in_chunk(self, number: int) -> range:
        """Return the members that belong to a member chunk."""
        start = number * MEMBERS_PER_CHUNK
        return range(start, min(self.size, start + MEMBERS_PER_CHUNK))

    @property
    def chunks(self) -> int:
        """How many member chunks the group has."""
        return -(-self.size // MEMBERS_PER_CHUNK)


_NO_HISTORY: Final = Head("")
decode_head: Final = json.Decoder(Head).decode
_decode_signals: Final = json.Decoder(dict[str, SignalState]).decode
_decode_group: Final = json.Decoder(Group).decode
_decode_member_chunk: Final = json.Decoder(dict[int, str]).decode


class Steps:
    """The history of one job, as one command sees it. Call `save` after changing it."""

    def __init__(self, change: Change, job: str, run: str, in_record: Raw = NULL) -> None:
        """`in_record` is the head that lies in the job's record, if any. A head with its own
        key comes first.
        """
        self._change = change
        self._run = run
        self._stored = change.value(HEAD + run)
        if self._stored is None and in_record != NULL:
            self._stored = bytes(in_record)
        self.exists = self._stored is not None
        if self._stored is not None:
            self.head = decode_head(self._stored)
        else:
            self.head = Head(job, parts={})

    @classmethod
    def of(cls, change: Change, status: Status) -> Steps:
        in_record = NULL if status.owned is None else status.owned.journal
        return cls(change, status.call.id, run_of(status.call), in_record)

    def save(self) -> None:
        """Write the head if it has changed. A history that has outgrown its head gets a key for each part."""
        head = self.head
        value = encode(head)
        if head.parts is not None and len(value) > SMALL_BYTES:
            parts = head.parts
            head.parts = None
            for name, part in parts.items():
                self._write_encoded(name, bytes(part))
            value = encode(head)
        due_ms = 0 if head.has_earlier_chunks else head.remove_ms
        if value != self._stored:
            self._change.write(HEAD + self._run, value, None, Mark(True, due_ms=due_ms))
            self._stored = value

    def moved_into(self, status: Status) -> Status:
        """Return the job's status with the saved history inside, if that is small. The caller saves it."""
        if self._stored is None or self.head.parts is None:
            return status
        self._change.delete(HEAD + self._run)
        return with_owned(status, journal=Raw(self._stored))

    # --- parts ------------------------------------------------------------------------------------------

    def _key_of(self, name: str) -> str:
        kind, _, suffix = name.partition(":")
        return f"{kind}:{self._run}:{suffix}"

    def read(self, name: str) -> bytes | None:
        """Return a part, wherever it lies."""
        if self.head.parts is None:
            return self._change.value(self._key_of(name))
        part = self.head.parts.get(name)
        return None if part is None else bytes(part)

    def write(self, name: str, value: object) -> None:
        self._write_encoded(name, encode(value))

    def _write_encoded(self, name: str, value: bytes) -> None:
        if self.head.parts is not None:
            self.head.parts[name] = Raw(value)
        elif name.startswith(CHUNK_PREFIX):
            # The owner decides nothing by a chunk, so a chunk needs no mark in the leader's memory.
            self._change.write(self._key_of(name), value)
        else:
            self._change.write(self._key_of(name), value, mark=_PROTECTED)

    def delete(self, name: str) -> None:
        if self.head.parts is not None:
            self.head.parts.pop(name, None)
        else:
            self._change.delete(self._key_of(name))

    # --- chunks -----------------------------------------------------------------------------------------

    def _chunk_part(self, number: int) -> str:
        return f"{CHUNK_PREFIX}{self.head.first_slot + number}"

    def append(self, entries: Iterable[Entry], attempt: int = 0) -> None:
        """Store the entries that have not lost a race, as one chunk. `attempt` is the one that
        has made them.
        """
        taken = [entry for entry in entries if self._take(entry)]
        if not taken:
            return
        head = self.head
        chunk = encode(taken)
        self._write_encoded(self._chunk_part(head.slots), chunk)
        head.slots += 1
        head.size_bytes += len(chunk)
        if attempt and any(entry.state == "done" for entry in taken):
            head.advanced_at = attempt

    def _take(self, entry: Entry) -> bool:
        """Note an entry in the states of signals and groups. Returns False if it has lost a race."""
        if entry.kind == "signal" and entry.state in ("waiting", "sent", "timed_out", "done"):
            return self._take_for_signal(entry)
        if entry.state == "drop":
            self.head.generation = max(self.head.generation, entry.index + 1)
        if entry.state == "child":
            group = self.group(entry.name)
            return group is not None and self.count(entry.name, group, entry.index, "")
        if entry.kind == "jobs" and entry.state == "waiting":
            has_children = entry.index > 0
            if has_children and entry.name not in self.head.groups:
                self._begin_group(entry)
        if entry.kind == "message" and entry.state == "done":
            Channels(self).take(entry.index)
        return True

    def page(self, status: Status, start: int, value_bytes_max: int | None = None) -> Page:
        """Return the chunks from this number on, as far as they fit a page and are in memory."""
        head = self.head
        chunks: list[Raw] = []
        size_bytes = read_bytes = 0
        if head.size_bytes <= WHOLE_BYTES:
            value_bytes_max = None
        for number in range(start, min(head.slots, start + PAGE_CHUNKS)):
            try:
                chunk = self.read(self._chunk_part(number)) or b"[]"
            except Cold:
                if not chunks:
                    raise
                break
            read_bytes += len(chunk)
            if value_bytes_max is not None:
                chunk = _without_large(chunk, value_bytes_max)
            chunks.append(Raw(chunk))
            size_bytes += len(chunk)
            if size_bytes >= PAGE_BYTES or read_bytes >= READ_BYTES:
                break
        return _page_of(self._change, status, head, chunks)

    # --- signals ----------------------------------------------------------------------------------------

    def _signals_part(self, name: str) -> str:
        return f"signals:{zlib.crc32(name.encode()) % SIGNAL_PARTS}"

    def _signals(self, name: str) -> dict[str, SignalState]:
        """Return the part that has the state of this signal, with all other signals in it."""
        return _decode_signals(self.read(self._signals_part(name)) or b"{}")

    def signal(self, name: str) -> SignalState | None:
        return self._signals(name).get(name)

    def _take_for_signal(self, entry: Entry) -> bool:
        """Note a signal, or the start or the end of its wait. Returns False if the entry has lost the
        race.
        """
        signals = self._signals(entry.name)
        known = signals.get(entry.name)
        replaces = entry.state == "sent" and entry.tries > 0
        is_decided = known is not None and known.state != "waiting" and not replaces
        if entry.state == "done":
            if known is None or not known.is_replaceable:
                return True
            signals[entry.name] = replace(known, is_replaceable=False)
        elif entry.state == "waiting":
            if known is not None:
                return True
            signals[entry.name] = SignalState("waiting", entry.until_ms)
        elif is_decided and not entry.is_legacy:
            # The first of a signal and its timeout counts, unless a legacy pass has continued past a timeout.
            return False
        elif entry.state == "sent":
            signals[entry.name] = SignalState("sent", digest=digest_of(entry.value), is_replaceable=replaces)
            self.head.signals += 1
            self.head.wakes += 1
        else:
            signals[entry.name] = SignalState("timed_out")
        self.write(self._signals_part(entry.name), signals)
        return True

    def drop(self, names: Sequence[str]) -> None:
        """Forget the signals and the groups of these steps."""
        for name in names:
            signals = self._signals(name)
            known = signals.pop(name, None)
            if known is not None:
                if known.state == "sent":
                    self.head.signals -= 1
                self.write(self._signals_part(name), signals)
            if name != BATCH and name in self.head.groups:
                self._remove_group(name)

    # --- groups -----------------------------------------------------------------------------------------

    def group(self, name: str) -> Group | None:
        if name not in self.head.groups:
            return None
        return _decode_group(self.read(self._group_part(name)) or b"")

    def set_group(self, name: str, batch: str, group: Group) -> None:
        """Store the group of the step `name`, whose members' ids follow from `batch`. Raises
        InvalidRequest.
        """
        if group.size > MEMBERS_MAX:
            raise InvalidRequest(
                reason=f"a job can wait for up to {MEMBERS_MAX:,} others, not {group.size:,}"
            )
        self.head.groups[name] = batch
        self.write(self._group_part(name), group)

    def _begin_group(self, entry: Entry) -> None:
        """Begin to count the children of a step. After a retry, those with a result count at once."""
        group = Group(entry.index, round=entry.tries)
        self.set_group(entry.name, id_of_named_batch(entry.batch), group)
        again = set(entry.again)
        if not again:
            return
        for number in range(group.chunks):
            ended = [index for index in group.indexes_in_chunk(number) if index not in again]
            self.write(self._member_chunk_part(entry.name, number), dict.fromkeys(ended, ""))
            group.counted += len(ended)
        group.first_chunk = min(again) // MEMBERS_PER_CHUNK
        self.write(self._group_part(entry.name), group)

    def children(self, only: str = "") -> tuple[Children, ...]:
        """Return the children that the job waits for: in the step `only`, or else in all steps."""
        names = [name for name in self.head.groups if name != BATCH]
        if only:
            names = [name for name in names if name == only]
        groups = {self.head.groups[name]: self.group(name) for name in names}
        return tuple(
            Children(batch, 0, group.size, group.round)
            for batch, group in groups.items()
            if group is not None
        )

    def _group_part(self, name: str) -> str:
        return f"group:{self.head.groups[name]}"

    def _member_chunk_part(self, name: str, number: int) -> str:
        return f"{self._group_part(name)}:{number}"

    def member_chunk(self, name: str, number: int) -> dict[int, str]:
        """Return the counted members of a member chunk by their index, each with the job that
        stands for it.
        """
        return _decode_member_chunk(self.read(self._member_chunk_part(name, number)) or b"{}")

    def count(self, name: str, group: Group, index: int, job: str) -> bool:
        """Count a member as ended. Returns False if it was counted before, or the group has no such member.

        A step's group is removed when it is complete. A batch stays, since its continuation reads the
        members.
        """
        number = index // MEMBERS_PER_CHUNK
        chunk = self.member_chunk(name, number)
        if index in chunk or not 0 <= index < group.size:
            return False
        group.counted += 1
        if name != BATCH and group.counted == group.size:
            self._remove_group(name)
            self.head.wakes += 1
            return True
        chunk[index] = job
        self.write(self._member_chunk_part(name, number), chunk)
        if len(chunk) == MEMBERS_PER_CHUNK:
            while len(self.member_chunk(name, group.first_chunk)) == MEMBERS_PER_CHUNK:
                group.first_chunk += 1
        self.write(self._group_part(name), group)
        return True

    def first_uncounted(self, name: str, group: Group) -> int | None:
        """Return the index of the first member that is not counted, or None if all are."""
        chunk = self.member_chunk(name, group.first_chunk)
        indexes = group.indexes_in_chunk(group.first_chunk)
        return next((index for index in indexes if index not in chunk), None)

    def _remove_group(self, name: str) -> None:
        group = self.group(name)
        assert group is not None, "the head names it"
        for number in range(group.chunks):
            self.delete(self._member_chunk_part(name, number))
        self.delete(self._group_part(name))
        del self.head.groups[name]

    # --- the end ----------------------------------------------------------------------------------------

    def begin_new_run(self, signals: Sequence[Entry]) -> None:
        """Forget all steps, and keep only these signals, the channels, and a continuation's batch."""
        head = self.head
        for name in [name for name in head.groups if name != BATCH]:
            self._remove_group(name)
        self._remove_signals()
        head.first_slot += head.slots
        head.slots = head.size_bytes = head.signals = head.advanced_at = 0
        head.is_overfull = False
        self._remove_earlier_chunks()
        self.append([Entry("", "drop", self._change.now_ms, index=head.generation), *signals])

    def _remove_earlier_chunks(self) -> None:
        """Delete some chunks of earlier runs. The head is due until none is left."""
        head = self.head
        end = min(head.first_slot, head.removed_slots + REMOVED_TOGETHER)
        for number in range(head.removed_slots, end):
            self.delete(f"{CHUNK_PREFIX}{number}")
        head.removed_slots = end

    def _remove_signals(self) -> None:
        for number in range(SIGNAL_PARTS):
            self.delete(f"signals:{number}")

    def remove_some(self) -> None:
        """Delete as much of the history as fits one change. The head goes last, and stays due until then."""
        head = self.head
        for _ in range(min(head.slots, REMOVED_TOGETHER)):
            head.slots -= 1
            self.delete(self._chunk_part(head.slots))
        if head.groups:
            self._remove_group(next(iter(head.groups)))
        if head.slots or head.groups:
            head.remove_ms = 0
            self.save()
            return
        self._remove_signals()
        Channels(self).remove()
        self._change.delete(HEAD + self._run)

    def handle_timer(self) -> None:
        """Delete the chunks of earlier runs, and the whole history once the record of its job has gone."""
        change = self._change
        head = self.head
        if head.has_earlier_chunks:
            self._remove_earlier_chunks()
            self.save()
        if not self.exists or head.has_earlier_chunks:
            return
        if head.remove_ms > change.now_ms:
            return

        status = None
        if change.has(JOB + head.job):
            status = load(change, head.job)
        if status is None or run_of(status.call) != self._run:  # the job is gone, or another has its id
            self.remove_some()
            return
        if status.is_final:
            head.remove_ms = change.now_ms + RECHECK_MS
        else:  # the job was retried, and its next end sets the time again
            head.remove_ms = NEVER_MS
        self.save()


def may_have_history(status: Status) -> bool:
    """False if a job certainly has no history. An owner notes its first entry in the record."""
    return status.has_steps or status.call.is_continuation or not status.has_owned_message


def first_page(change: Change, status: Status) -> Page:
    """Return the start of a job's history, which may be empty."""
    if may_have_history(status):
        return Steps.of(change, status).page(status, 0)
    return _page_of(change, status, _NO_HISTORY, ())


def _page_of(change: Change, status: Status, head: Head, chunks: Sequence[Raw]) -> Page:
    owned = owned_of(status)
    return Page(
        now_ms=change.now_ms,
        slots=tuple(chunks),
        length=head.slots,
        wakes=head.wakes,
        advanced_at=head.advanced_at,
        is_overfull=head.is_overfull,
        has_legacy_steps=owned.has_legacy_steps,
        signals=head.signals,
        unread=head.unread,
        retries=owned.retries,
        is_undoing=bool(owned.undoing),
        has_output=owned.output is not None,
    )


def _without_large(chunk: bytes, value_bytes_max: int) -> bytes:
    """Return a chunk in which each larger value is replaced by its size."""
    if len(chunk) <= value_bytes_max:
        return chunk
    entries = decode_chunk(chunk)
    for at, entry in enumerate(entries):
        if len(entry.value) > value_bytes_max:
            entries[at] = replace(entry, value=Raw(encode(len(entry.value))), shape=CUT)
    return encode(entries)
