"""The owner's side of a job's journal: its slots, its signals, and the groups of jobs that it waits for.

A journal is a *head* and its *parts*. The owner never replays it. Besides the slots, it keeps only what it
needs to decide a race: the state of each signal, and which members of each group have ended.

Each key costs its leader memory, so a journal takes as few as it can. It has one of three forms:

- A small journal of a job that runs is one key: the head, with its parts inside. A step then does not rewrite
  the job's record, for which callers wait.
- A small journal of a job that sleeps or has ended lies in the job's record. The next change makes it a key
  again, and that key counts from then on.
- A large journal has a key for each part, so that a step writes no more than its own slot and the head.

All keys lie in the partition of the job's record, and are named by the job's run.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Final, Literal

from msgspec import Raw, Struct, json
from msgspec.structs import replace

from millpond._core.tasks.call import NULL, encode
from millpond._core.tasks.ids import id_of_named_batch
from millpond._core.tasks.journal import Entry, digest_of, run_of
from millpond._core.tasks.owner.change import Change, Cold
from millpond._core.tasks.owner.commands import Page
from millpond._core.tasks.owner.records import HEAD, load, owned_of, with_owned
from millpond._core.tasks.status import JOB, Status
from millpond.wire.errors import InvalidRequest
from millpond.wire.jobs import NEVER_MS, Mark

SMALL_BYTES: Final = 4096
"""Up to this size, a head has its parts inside."""
CHUNK: Final = 128
"""The members of a group in one part. A member that ends alone rewrites about 3 KB."""
MEMBERS_MAX: Final = 10_000_000
"""The members of a group. All its chunks are deleted in one change."""
SIGNAL_PARTS: Final = 64
"""How many parts the states of a job's signals are spread over."""
PAGE_SLOTS: Final = 500
PAGE_BYTES: Final = 256 << 10
"""A page of slots ends when it has this many, or this size."""
REMOVED_TOGETHER: Final = 500
"""How many slots of a forgotten job are deleted in one change."""
LOOK_AGAIN_MS: Final = 3_600_000
"""How long a journal stays if its job is still stored when it was to go."""

_SLOT: Final = "slot:"
_PROTECTED: Final = Mark(is_protected=True)


class Head(Struct, omit_defaults=True):
    """What the owner knows about one journal."""

    job: str
    slots: int = 0
    size_bytes: int = 0
    signals: int = 0
    has_unshared_signal: bool = False
    """Whether the job has a signal that released callers may not find in their journal (rule J9)."""
    wakes: int = 0
    advanced_at: int = 0
    generation: int = 0
    """How often the job was retried from a step."""
    is_overfull: bool = False
    """Whether the result of a child was left out for lack of room."""
    groups: dict[str, str] = {}
    """The id of each group by the name of its step. The batch of a continuation has the empty name."""
    last_store: str = ""
    """Names the latest `Store`, so that a repeat of it adds no slot."""
    remove_ms: int = NEVER_MS
    """When the job may be forgotten."""
    parts: dict[str, Raw] | None = None
    """The parts of a small journal by name. None: each part has its own key."""


class SignalState(Struct, frozen=True, omit_defaults=True):
    """What decides between a signal and its deadline."""

    state: Literal["waiting", "sent", "timed_out"]
    until_ms: int | None = None
    digest: str = ""


class Group(Struct, omit_defaults=True):
    """Jobs that one job waits for. Their ids follow from the group's."""

    size: int
    collects: bool = True
    counted: int = 0
    first_chunk: int = 0
    """All members in earlier chunks are counted."""
    enqueued_ms: int = 0
    sent: int = 0
    """How many members of a batch its caller has enqueued."""
    give_up_ms: int = 0
    """When that caller counts as dead."""


_decode_head: Final = json.Decoder(Head).decode
_decode_signals: Final = json.Decoder(dict[str, SignalState]).decode
_decode_group: Final = json.Decoder(Group).decode
_decode_chunk: Final = json.Decoder(dict[int, str]).decode


class Steps:
    """The journal of one run, within one command. Call `save` after changing it."""

    def __init__(self, change: Change, job: str, run: str, in_record: Raw = NULL) -> None:
        """`in_record`: the head that the job's record has."""
        self._change = change
        self._run = run
        self._stored = change.value(HEAD + run)
        if self._stored is None and in_record != NULL:
            self._stored = bytes(in_record)
        self.exists = self._stored is not None
        if self._stored is not None:
            self.head = _decode_head(self._stored)
        else:
            self.head = Head(job, parts={} if change.partition.packs_journals() else None)

    @classmethod
    def of(cls, change: Change, status: Status) -> Steps:
        in_record = NULL if status.owned is None else status.owned.journal
        return cls(change, status.call.id, run_of(status.call), in_record)

    def save(self) -> None:
        head = self.head
        value = encode(head)
        if head.parts is not None and len(value) > SMALL_BYTES:
            parts = head.parts
            head.parts = None
            for name, part in parts.items():
                self._write_encoded(name, bytes(part))
            value = encode(head)
        if value != self._stored:
            self._change.write(HEAD + self._run, value, None, Mark(True, due_ms=head.remove_ms))
            self._stored = value

    def moved_into(self, status: Status) -> Status:
        """Return the job's status with the saved journal inside, if that is small. The caller saves it."""
        if self._stored is None or self.head.parts is None:
            return status
        self._change.delete(HEAD + self._run)
        return with_owned(status, journal=Raw(self._stored))

    # --- parts ------------------------------------------------------------------------------------------

    def _key_of(self, name: str) -> str:
        kind, _, rest = name.partition(":")
        return f"{kind}:{self._run}:{rest}"

    def _read(self, name: str) -> bytes | None:
        if self.head.parts is None:
            return self._change.value(self._key_of(name))
        part = self.head.parts.get(name)
        return None if part is None else bytes(part)

    def _write(self, name: str, value: object) -> None:
        self._write_encoded(name, encode(value))

    def _write_encoded(self, name: str, value: bytes) -> None:
        if self.head.parts is not None:
            self.head.parts[name] = Raw(value)
        else:  # the owner decides nothing by a slot, so that needs no mark in the leader's memory
            self._change.write(
                self._key_of(name), value, None, None if name.startswith(_SLOT) else _PROTECTED
            )

    def _delete(self, name: str) -> None:
        if self.head.parts is not None:
            self.head.parts.pop(name, None)
        else:
            self._change.delete(self._key_of(name))

    # --- slots ------------------------------------------------------------------------------------------

    def append(self, entries: Iterable[Entry], attempt: int = 0) -> None:
        """Store the entries that have not lost a race, as one slot."""
        if taken := [entry for entry in entries if self._take(entry)]:
            head, slot = self.head, encode(taken)
            self._write_encoded(f"{_SLOT}{head.slots}", slot)
            head.slots += 1
            head.size_bytes += len(slot)
            if attempt and any(entry.state == "done" for entry in taken):
                head.advanced_at = attempt

    def _take(self, entry: Entry) -> bool:
        """Note an entry in the states of signals and groups. Returns False if it has lost a race."""
        if entry.kind == "signal" and entry.state in ("waiting", "sent", "timed_out"):
            return self._take_for_signal(entry)
        if entry.state == "drop":
            self.head.generation = max(self.head.generation, entry.index + 1)
        if entry.state == "child":
            group = self.head.groups.get(entry.name)
            return group is not None and self.count(entry.name, entry.index, "")
        begins_group = entry.kind == "jobs" and entry.state == "waiting" and entry.index > 0
        if begins_group and entry.name not in self.head.groups:
            self.set_group(entry.name, id_of_named_batch(entry.batch), Group(entry.index))
        return True

    def page(self, status: Status, start: int) -> Page:
        """Return the slots from this number on, as far as they fit a page and are in memory."""
        head, slots, size_bytes = self.head, list[Raw](), 0
        for number in range(start, min(head.slots, start + PAGE_SLOTS)):
            try:
                slots.append(Raw(self._read(f"{_SLOT}{number}") or b"[]"))
            except Cold:
                if not slots:
                    raise
                break
            if (size_bytes := size_bytes + len(slots[-1])) >= PAGE_BYTES:
                break
        return Page(
            self._change.now_ms,
            tuple(slots),
            head.slots,
            head.wakes,
            head.advanced_at,
            head.is_overfull,
            owned_of(status).has_released_steps,
        )

    # --- signals ----------------------------------------------------------------------------------------

    def _signals_part(self, name: str) -> str:
        return f"signals:{zlib.crc32(name.encode()) % SIGNAL_PARTS}"

    def _signals(self, name: str) -> dict[str, SignalState]:
        return _decode_signals(self._read(self._signals_part(name)) or b"{}")

    def signal(self, name: str) -> SignalState | None:
        return self._signals(name).get(name)

    def _take_for_signal(self, entry: Entry) -> bool:
        signals = self._signals(entry.name)
        known = signals.get(entry.name)
        if entry.state == "waiting":
            if known is not None:
                return True
            signals[entry.name] = SignalState("waiting", entry.until_ms)
        elif known is not None and known.state != "waiting" and not entry.is_released:
            return False  # the first of a signal and its timeout counts
        elif entry.state == "sent":
            signals[entry.name] = SignalState("sent", digest=digest_of(entry.value))
            self.head.signals += 1
            self.head.wakes += 1
        else:
            signals[entry.name] = SignalState("timed_out")
        self._write(self._signals_part(entry.name), signals)
        return True

    def drop(self, names: Sequence[str]) -> None:
        """Forget the signals and the groups of these steps."""
        for name in names:
            signals = self._signals(name)
            if (known := signals.pop(name, None)) is not None:
                self.head.signals -= known.state == "sent"
                self._write(self._signals_part(name), signals)
            if name and name in self.head.groups:
                self._remove_group(name)

    # --- groups -----------------------------------------------------------------------------------------

    def group(self, name: str) -> Group | None:
        if name not in self.head.groups:
            return None
        return _decode_group(self._read(self._group_part(name)) or b"")

    def set_group(self, name: str, batch: str, group: Group) -> None:
        if group.size > MEMBERS_MAX:
            raise InvalidRequest(
                reason=f"a job can wait for up to {MEMBERS_MAX:,} others, not {group.size:,}"
            )
        self.head.groups[name] = batch
        self._write(self._group_part(name), group)

    def _group_part(self, name: str) -> str:
        return f"group:{self.head.groups[name]}"

    def _chunk_part(self, name: str, number: int) -> str:
        return f"{self._group_part(name)}:{number}"

    def chunk(self, name: str, number: int) -> dict[int, str]:
        """Return the counted members of a chunk, each with the job that stands for it."""
        return _decode_chunk(self._read(self._chunk_part(name, number)) or b"{}")

    def count(self, name: str, index: int, job: str) -> bool:
        """Count a member as ended. Returns False if it was. A step's group goes when it is complete."""
        group, number = self.group(name), index // CHUNK
        assert group is not None, "the caller has found it"
        chunk = self.chunk(name, number)
        if index in chunk or not 0 <= index < group.size:
            return False
        self._write(self._chunk_part(name, number), chunk | {index: job})
        group.counted += 1
        while len(self.chunk(name, group.first_chunk)) == CHUNK:
            group.first_chunk += 1
        self._write(self._group_part(name), group)
        if name and group.counted == group.size:
            self._remove_group(name)
            self.head.wakes += 1
        return True

    def first_uncounted(self, name: str, group: Group) -> int | None:
        chunk, start = self.chunk(name, group.first_chunk), group.first_chunk * CHUNK
        return next((at for at in range(start, min(group.size, start + CHUNK)) if at not in chunk), None)

    def _remove_group(self, name: str) -> None:
        group = self.group(name)
        assert group is not None, "the head names it"
        for number in range(-(-group.size // CHUNK)):
            self._delete(self._chunk_part(name, number))
        self._delete(self._group_part(name))
        del self.head.groups[name]

    # --- the end ----------------------------------------------------------------------------------------

    def remove_some(self) -> None:
        """Delete a part of the journal. The head goes last."""
        head = self.head
        if head.slots:
            for _ in range(min(head.slots, REMOVED_TOGETHER)):
                head.slots -= 1
                self._delete(f"{_SLOT}{head.slots}")
        if head.groups:
            self._remove_group(next(iter(head.groups)))
        if head.slots or head.groups:
            self.head = replace(head, remove_ms=0)
            self.save()
            return
        for number in range(SIGNAL_PARTS):
            self._delete(f"signals:{number}")
        self._change.delete(HEAD + self._run)


def remove_if_forgotten(change: Change, run: str) -> None:
    """Handle the timer of a head: the journal goes when the record of its job has gone."""
    steps = Steps(change, "", run)
    if not steps.exists or steps.head.remove_ms > change.now_ms:
        return
    status = load(change, steps.head.job) if change.has(JOB + steps.head.job) else None
    if status is None or run_of(status.call) != run:
        steps.remove_some()
    else:
        steps.head.remove_ms = change.now_ms + LOOK_AGAIN_MS if status.is_final else NEVER_MS
        steps.save()
