"""The owner of a unique key (rule J5).

A key names a job and a *grant*: a new id for each time that the key is taken. Only the job's owner knows
whether the job has ended. So an applicant asks there, and then takes the key on the condition that the key
still has the same grant. A key that was never freed therefore blocks nobody, and freeing a key only lets it
expire.

`take` and `free` handle the commands of other owners.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct, json
from msgspec.structs import replace

from millpond._jobs.call import NULL, Claim, TaskCall, encode
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import Accepted, Answer, Done, Free, Occupied, Take, Taken
from millpond._jobs.owner.records import LEGACY_GRANT
from millpond.wire.clocks import is_ahead
from millpond.wire.jobs import OWNED_VERSION

FREE_MS: Final = 86_400_000
"""How long a free key remembers its last job."""


class DebouncedCall(NamedTuple):
    """When a debounced call was made, and the job that it has got. It is stored as an array."""

    at_ms: int
    job: str


class UniqueKey(Struct, frozen=True, omit_defaults=True):
    """The value of a unique key. Legacy SDKs read and write it too."""

    call: TaskCall | None = None
    """Says who has the key: its `id` is the job, and its `token` is the grant. None: the key is free."""
    freed_ms: int = 0
    last_debounced: DebouncedCall | None = None
    """The latest debounced call that has taken the key."""
    undoing: str = ""
    """A job that has lost the key while it was undoing its steps, until that job ends."""


decode_key: Final = json.Decoder(UniqueKey).decode


def has_overlapped(freed_ms: int, due_ms: int, now_ms: int) -> bool:
    """Whether a run came due while an earlier one, which has ended at `freed_ms`, had the key."""
    return freed_ms > due_ms and not is_ahead(freed_ms, now_ms)


def take(change: Change, command: Take) -> Answer:
    """Give a key to a job, or say which job to ask. The answer is Accepted if the call needs no
    job any more.
    """
    key = decode_key(change.value(command.key) or b"{}")
    holder = key.call
    if holder is not None and holder.id != command.job:
        is_replaced = command.replaces and holder.token == command.replaces
        if not is_replaced:
            legacy_claim = None if holder.is_owned else holder
            return Occupied(holder.id, holder.token, legacy_claim)
    if command.only_looks:
        return Taken()
    due_ms = command.unless_freed_after_ms
    if due_ms is not None and has_overlapped(key.freed_ms, due_ms, change.now_ms):
        return Accepted(command.job)  # the run is skipped

    last = key.last_debounced
    if last is not None and is_ahead(last.at_ms, change.now_ms):
        last = None
    if command.debounced_ms is not None:
        if last is None or last.at_ms <= command.debounced_ms:
            last = DebouncedCall(command.debounced_ms, command.job)
        elif command.is_edit:  # a later call has got a job while this one waited
            return Accepted(last.job)
    grant = change.new_id()
    undoing = key.undoing if holder is None else command.follows or key.undoing
    holder = TaskCall(command.job, "", "", NULL, 0, 0, token=grant, claim=Claim(OWNED_VERSION))
    change.write(command.key, encode(UniqueKey(holder, last_debounced=last, undoing=undoing)))
    return Taken(grant, undoing)


def free(change: Change, command: Free) -> Answer:
    """Let a key expire, unless it was taken again."""
    key = decode_key(change.value(command.key) or b"{}")
    holder = key.call
    if key.undoing == command.job:
        key = replace(key, undoing="")
        change.write(command.key, encode(key), FREE_MS if holder is None else None)
    if holder is None:
        return Done()
    grant = holder.token if holder.is_owned else LEGACY_GRANT
    if (holder.id, grant) != (command.job, command.grant):
        return Done()

    last = key.last_debounced
    if command.debounced_ms is not None:
        is_latest = last is None or last.at_ms < command.debounced_ms
        if is_latest:
            last = DebouncedCall(command.debounced_ms, command.job)
    change.write(command.key, encode(UniqueKey(None, command.freed_ms, last, key.undoing)), FREE_MS)
    return Done()
