"""The owner's part of erasing jobs (rule J29): it stops storing their data as the current value of any key.

The earlier values stay in the log. `tasks._rules.erasing` sends these commands, and `tasks._erasure` then has
the brokers remove those values.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall, encode
from millpond._jobs.history import Entry, Raised, decode_chunk, run_of
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import Answer, Copies, Done, Erase, Rewrite
from millpond._jobs.owner.effects import edit_key, edit_of, owed_effects
from millpond._jobs.owner.finalizing import is_undecided
from millpond._jobs.owner.ordering import read_fifo, write_fifo
from millpond._jobs.owner.records import HEAD, described, load, owned_of, save, with_owned, without_ticket
from millpond._jobs.owner.steps import CHUNK_PREFIX, decode_head
from millpond._jobs.status import ERASED, FAILED_MS, Status, decode_status
from millpond.wire.jobs import FIFO, JOB, NO_MESSAGE, Mark

_GENERATED_ID: Final = re.compile(r"\b[0-9a-f]{32}\b")


def erase(change: Change, command: Erase) -> Answer:
    """Replace the record of an ended job with a marker. Describe the job instead if it is unfinished, or
    still has effects.
    """
    status = load(change, command.job)
    if status is None:
        return Done()
    if status.has_waiting_edit and run_of(edit_of(change, command.job).call) == command.run:
        change.delete(edit_key(command.job))
        status = save(change, with_owned(status, edit_ms=None))
    call = status.call
    if run_of(call) != command.run or status.is_erased:
        return Done()
    if status.keeps_place and not is_undecided(status):
        status = save(change, without_ticket(status))
    if not status.is_final or status.has_waiting_edit or owed_effects(status, owned_of(status)):
        return described(status)
    marker = TaskCall(call.id, ERASED, call.lane, NULL, call.enqueued_ms, 0, token=NO_MESSAGE)
    save(change, Status(marker, "cancelled", finished_ms=0))
    return Done()


def rewrite(change: Change, command: Rewrite) -> Answer:
    """Delete a key, or write it again without the copies. Describe its job instead if that is unfinished, and
    may still need them.
    """
    key = command.target
    record = change.read(key)
    copies = command.copies
    if record is None or copies is None:
        change.write_tombstone(key)  # an earlier tombstone is erased with the values
        return Done()
    status = load(change, command.job)
    value = without_copies(key, record.value, copies)
    if value != record.value and status is not None and not status.is_final:
        return described(status)
    if key == JOB + command.job and status is not None:
        save(change, _status_without(status, copies))
    elif key.startswith(FIFO):
        write_fifo(change, key, read_fifo(change, key))
    elif key.startswith(HEAD):
        head = decode_head(value)
        change.write(key, value, mark=Mark(True, due_ms=0 if head.has_earlier_chunks else head.remove_ms))
    else:
        ttl_ms = FAILED_MS if value == b"null" else None  # a removed schedule
        change.write(key, value, ttl_ms, Mark(True) if record.is_protected else None)
    return Done()


def ids_in(error: object) -> set[str]:
    """Return the generated job ids in a stored error. A `JobFailed` quotes the error of the job it names."""
    return set(_GENERATED_ID.findall(encode(error).decode()))


def without_copies(key: str, value: bytes, copies: Copies) -> bytes:
    """Return a key's value without these copies. A value that has none is returned as it is."""
    if key.startswith(JOB):
        status = decode_status(value)
        redacted = _status_without(status, copies)
        return value if redacted == status else encode(redacted)
    if key.startswith(HEAD):
        head = decode_head(value)
        parts = {
            name: Raw(without_copies(name, bytes(it), copies)) for name, it in (head.parts or {}).items()
        }
        return encode(replace(head, parts=parts)) if parts and parts != head.parts else value
    if key.startswith(CHUNK_PREFIX):
        entries = decode_chunk(value)
        kept = [_entry_without(entry, copies) for entry in entries]
        return value if kept == entries else encode(kept)
    return value


def _status_without(status: Status, copies: Copies) -> Status:
    errors = tuple(
        replace(error, message="", traceback="", log="") if ids_in(error) & copies.failed else error
        for error in status.errors
    )
    if status.has_history_inside:
        status = with_owned(
            status, journal=Raw(without_copies(HEAD, bytes(owned_of(status).journal), copies))
        )
    return replace(status, errors=errors)


def _entry_without(entry: Entry, copies: Copies) -> Entry:
    """Return an entry without an erased job's result or error. A replay takes that job for cancelled."""
    error = entry.error
    if error is not None and ids_in(error) & copies.failed:
        facts = error.attributes if entry.kind == "jobs" else NULL
        return replace(entry, error=Raised(error.type, "", "", error.classes, attributes=facts))
    for step, index, finished_ms, child in copies.results:
        if (entry.state, entry.name, entry.index, entry.at_ms) == ("child", step, index, finished_ms):
            facts = Raw(encode({"id": child, "task": entry.task, "state": "cancelled"}))
            return replace(entry, value=NULL, shape=NULL, error=Raised("", "", "", attributes=facts))
    return entry
