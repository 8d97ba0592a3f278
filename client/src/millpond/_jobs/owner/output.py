"""The owner's side of a job's output: it appends lines, merges them into few keys, and removes them with the
job (rule J15). `output.stored` describes the keys.

Two things hold for readers:

- A change that gives the head its key also writes the job's record.
- A change that ends a job also writes or deletes the head's key.

Call `append` only once the delivery is known to have the job, and `closed` when the job ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Final

from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.call import encode
from millpond._jobs.history import digest_of, run_of
from millpond._jobs.output.encoding import Note, first_cursor, note_line
from millpond._jobs.output.stored import CHUNK, OUTPUT, Chunk, Output, decode_lines, decode_output
from millpond._jobs.owner.change import Change
from millpond._jobs.owner.commands import Emit
from millpond._jobs.owner.records import load, with_owned
from millpond._jobs.owner.steps import RECHECK_MS
from millpond._jobs.status import Status, kept_ms
from millpond.wire.errors import InvalidRequest, MillpondError, TooManyKeys
from millpond.wire.jobs import NEVER_MS, Mark

HEAD_BYTES: Final = 1024
"""The lines of a head move to a chunk beyond this size, since each write of the head repeats them."""
CHUNK_BYTES: Final = 512 << 10
"""Chunks are merged up to this size."""
SMALL_BYTES: Final = 64 << 10
"""Up to this size, the output of a job that has ended lies in its record."""
RECORD_BYTES: Final = 512 << 10
"""An output goes into a record only if that has no more than this with its arguments and its result."""
STORED_BYTES_MAX: Final = 64 << 20
"""The most that an output stores, with all that is withdrawn."""
KEYS_SHARE: Final = 0.9
"""Chunks get keys only while their partition is below this share of `keys_max`. The rest is for results."""
DIGEST_DIGITS: Final = 20


def _size_of(lines: Sequence[Raw]) -> int:
    return sum(map(len, lines)) + len(lines)


def _stored_bytes(head: Output) -> int:
    return _size_of(head.lines) + sum(chunk.size_bytes for chunk in head.chunks)


def _local_name(change: Change, prefix: str, *parts: object) -> str:
    """Return a name that follows from `parts`, and whose key lies in this partition. Readers get the key by
    its hash.
    """
    digest = digest_of(*parts)[:DIGEST_DIGITS]
    names = (f"{digest}{number:04x}" for number in count())
    return next(name for name in names if change.partition.is_local(prefix + name))


def _head_of(change: Change, in_record: Output) -> Output:
    """Return the current head. Raises Cold and ValueError."""
    if in_record.is_whole:
        return in_record
    record = change.read(in_record.key)
    if record is None or not record.is_protected:
        raise ValueError("its output is missing")
    return decode_output(record.value)


def _save(change: Change, head: Output) -> None:
    due_ms = NEVER_MS if head.remove_ms is None else head.remove_ms
    change.write(head.key, encode(head), None, Mark(is_protected=True, due_ms=due_ms))


# --- while the job runs ---------------------------------------------------------------------------------


def append(change: Change, status: Status, command: Emit) -> Status | None:
    """Append the lines of a command. Returns the job's status, which the caller has to save if it has
    changed. Returns None if the output has lines that the sender does not know.
    """
    in_record = status.output
    if in_record is None:
        name = _local_name(change, OUTPUT, run_of(status.call))
        in_record = Output(name, first_cursor(name), is_whole=True)
    head = _head_of(change, in_record)
    if command.position != head.length:
        is_repeat = head.writer == command.writer and command.position + len(command.lines) <= head.length
        return status if is_repeat else None

    size_bytes = _size_of(command.lines)
    if _stored_bytes(head) + size_bytes > STORED_BYTES_MAX:
        reason = (
            f"a job can emit {STORED_BYTES_MAX >> 20} MiB in all its attempts, with all that is withdrawn"
        )
        raise InvalidRequest(reason=reason)
    change.partition.check_space(size_bytes, "follow-ups")
    if in_record.is_whole:
        change.partition.check_room()
    head = _with_room(change, head, size_bytes)
    head = Output(
        head.name,
        head.start,
        head.lines + command.lines,
        head.chunks,
        job=status.call.id,
        writer=command.writer,
        unfinished=command.unfinished,
    )
    _save(change, head)
    if not in_record.is_whole:
        return status
    # The record gets a copy of the first lines, so that a waiting reader has them without a further read.
    first = Output(head.name, first_cursor(head.name))
    if not head.chunks and _size_of(head.lines) <= HEAD_BYTES:
        first = replace(first, lines=head.lines)
    return with_owned(status, output=first)


def _with_room(change: Change, head: Output, size_bytes: int) -> Output:
    """Return a head whose lines have moved to a chunk, if it would grow too large. So a head always has the
    lines of the latest write, and a reader that keeps up reads no chunk.
    """
    total_bytes = _size_of(head.lines) + size_bytes
    if not head.lines or total_bytes <= HEAD_BYTES:
        return head
    try:
        return _flushed(change, head, merges_all=False)
    except TooManyKeys:
        if total_bytes > SMALL_BYTES:
            raise
        return head


def _flushed(change: Change, head: Output, *, merges_all: bool) -> Output:
    """Move the lines of a head to a chunk. Raises TooManyKeys before it writes anything.

    The last chunks are merged with it while they are not much larger. So an output has few chunks, and each
    line is copied only a few times. With `merges_all`, their sizes do not matter.
    """
    chunks = list(head.chunks)
    lines = head.lines
    size_bytes = _size_of(lines)
    merged: list[Chunk] = []
    while chunks and chunks[-1].size_bytes + size_bytes <= CHUNK_BYTES:
        if chunks[-1].size_bytes > 2 * size_bytes and not merges_all:
            break
        chunk = chunks.pop()
        lines = _lines_of(change, chunk) + lines
        size_bytes += chunk.size_bytes
        merged.insert(0, chunk)

    if merged:
        chunk = replace(merged[0], size_bytes=size_bytes)
    else:
        change.partition.check_room(KEYS_SHARE)
        chunk = Chunk(_local_name(change, CHUNK, head.name, head.start), head.start, size_bytes)
    for emptied in merged[1:]:
        change.delete(emptied.key)
    change.write(chunk.key, encode(lines))
    return replace(head, start=head.start.after(head.lines), lines=(), chunks=(*chunks, chunk))


def _lines_of(change: Change, chunk: Chunk) -> tuple[Raw, ...]:
    return decode_lines(change.value(chunk.key) or b"")


# --- at its end -----------------------------------------------------------------------------------------


def withdraw_strays(change: Change, status: Status, delivery_id: str) -> Status:
    """Withdraw what another delivery has left unfinished, before this one ends the job with a result.

    A worker takes over an output when it begins. But a plain job begins without its owner, so the first item
    of a worker that has lost its lease can arrive after its successor has begun.
    """
    if status.output is None:
        return status
    savepoint = change.savepoint
    try:
        head = _head_of(change, status.output)
        if head.writer == delivery_id or not head.unfinished:
            return status
        mark = note_line(Note(withdrawn=head.unfinished))
        return append(change, status, Emit(status.call.id, delivery_id, head.length, (mark,))) or status
    except (ValueError, MillpondError):  # the result counts more, and the output is damaged or at its bound
        change.roll_back(savepoint)
        return status


def closed(change: Change, status: Status) -> Status:
    """Merge the output of a job that has just ended, and plan its removal. The caller saves the status."""
    in_record = status.output
    if in_record is None or in_record.is_whole:
        return status
    try:
        head = _head_of(change, in_record)
    except ValueError:  # a damaged output must not keep its job from ending
        change.delete(in_record.key)
        return status

    size_bytes = _stored_bytes(head)
    record_bytes = len(status.call.arguments) + len(status.result) + size_bytes
    with suppress(ValueError, MillpondError):  # as above; neither branch writes before it has read all
        if size_bytes <= SMALL_BYTES and record_bytes <= RECORD_BYTES:
            return with_owned(status, output=_taken_out(change, head))
        if head.chunks and head.chunks[-1].size_bytes + _size_of(head.lines) <= CHUNK_BYTES:
            head = _flushed(change, head, merges_all=True)
    # The output is due a second after the record has expired.
    _save(change, replace(head, remove_ms=change.now_ms + (kept_ms(status, change.now_ms) or 0) + 1000))
    return status


def _taken_out(change: Change, head: Output) -> Output:
    """Delete the keys of an output, and return it as a whole."""
    lines = [line for chunk in head.chunks for line in _lines_of(change, chunk)]
    _remove(change, head)
    return Output(head.name, first_cursor(head.name), (*lines, *head.lines), is_whole=True)


def _remove(change: Change, head: Output) -> None:
    for chunk in head.chunks:
        change.delete(chunk.key)
    change.delete(head.key)


def handle_timer(change: Change, key: str) -> None:
    """Delete an output once the record of its job has gone."""
    head = decode_output(change.value(key) or b"")
    if head.remove_ms is None or head.remove_ms > change.now_ms:
        return
    status = load(change, head.job)
    is_orphan = status is None or status.output is None or status.output.name != head.name
    if is_orphan:  # the job is gone, or another has its id
        _remove(change, head)
    elif status is not None and status.is_final:
        _save(change, replace(head, remove_ms=change.now_ms + RECHECK_MS))
    else:  # the job was retried, and its next end sets the time again
        _save(change, replace(head, remove_ms=None))
