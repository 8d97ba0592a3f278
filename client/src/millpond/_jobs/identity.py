"""Compares a call with the existing job that has its id (rule J17).

Job owners use this in `owner.starting`. Callers use it for batches, and for plain jobs, which have no record.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress

from msgspec import json

from millpond._jobs.call import NULL, Origin, TaskCall, comparable
from millpond._jobs.status import Status
from millpond.wire.errors import InvalidRequest


def names_of(task: str, aliases: tuple[str, ...] | None) -> set[str] | None:
    """Return all names of a task, or None if an older version has left them unknown."""
    return None if aliases is None else {task, *aliases}


def are_different_tasks(names: set[str] | None, other_names: set[str] | None) -> bool:
    """Whether two results of `names_of` certainly belong to different tasks."""
    return names is not None and other_names is not None and names.isdisjoint(other_names)


def is_of_other_task(existing: TaskCall, call: TaskCall) -> bool:
    """Whether an existing job was certainly started by another task than the call's."""
    return are_different_tasks(
        names_of(_first_task(existing), existing.aliases), names_of(call.task, call.aliases)
    )


def id_conflict(existing: TaskCall, call: TaskCall) -> InvalidRequest:
    """Return the error for a call whose id belongs to another task."""
    return InvalidRequest(
        reason=f"the id {call.id!r} belongs to a job of task {_first_task(existing)}, so {call.task} was not"
        " enqueued; include the task's name in the id"
    )


def id_reused(what: str, mismatch: str) -> InvalidRequest:
    """Return the error for a call whose work the existing job or batch will not do."""
    return InvalidRequest(
        reason=f"nothing was enqueued, because {what} exists and {mismatch}. Use a new id, or pass"
        " keep_existing=True (--keep-existing) to get the existing one"
    )


def mismatch_of(status: Status, call: TaskCall) -> str:
    """Say why the existing job will not do the call's work, in words that follow "the job". Returns "" if it
    will, or if that is unknown.
    """
    is_being_cancelled = not status.is_final and (status.is_cancel_requested or status.is_undoing)
    if status.phase == "cancelled" or is_being_cancelled:
        return "was cancelled"
    existing = status.call
    if existing.origin is None and existing.arguments == call.arguments:  # the usual repeat needs no decoding
        return ""
    origin = origin_of(existing)
    if origin is None or origin.digest in ("", _digest_of(call), _literal_digest_of(call)):
        return ""
    if existing.origin is None and comparable(bytes(existing.arguments)) == comparable(bytes(call.arguments)):
        return ""  # only one of the callers has known the defaults
    return "has other arguments"


def origin_of(call: TaskCall) -> Origin | None:
    """Return how a job started, or None if an older version may have continued it without recording that."""
    if call.aliases is None and call.is_resumed:
        return None
    return call.origin or Origin(call.task, _digest_of(call))


def _first_task(call: TaskCall) -> str:
    return call.task if call.origin is None else call.origin.task


def _digest_of(call: TaskCall) -> str:
    if call.arguments == NULL:  # a large status drops them
        return ""
    return hashlib.blake2b(comparable(bytes(call.arguments), call.defaulted), digest_size=8).hexdigest()


def _literal_digest_of(call: TaskCall) -> str:
    """Return the digest as earlier releases have stored it in an `Origin`."""
    arguments = bytes(call.arguments)
    with suppress(ValueError, RecursionError):  # JSON that Python cannot represent is compared as it is
        arguments = json.encode(json.decode(arguments), order="sorted")
    return hashlib.blake2b(arguments, digest_size=8).hexdigest()
