"""The names, marks and feature levels that clients and brokers share for the jobs of tasks (rules J1 to J15).

A job's *owner* is the leader of the partition that has the job's record, in its app's state topic. *Legacy*
means a version of the SDK from before owners. What it has stored still counts (rule J9).
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple

from millpond.wire.errors import Forbidden

JOB: Final = "job:"
"""The prefix of the keys under which the statuses of jobs are stored."""

UNIQUE: Final = "unique:"
"""The prefix of unique keys in the state topic."""
FIFO: Final = "order:"
"""The prefix of the keys of FIFOs, which keep jobs in order (rule J21)."""
MARK: Final = "millpond-job"
"""The header of a record that the owner has written. No client can write it."""

OWNED_VERSION: Final = (1 << 62) + 70
"""The claim in the message of an owned job: a version that no record has.

A legacy worker that gets the message tries to write the job's status on the condition of this version. The
leader refuses that, and the worker gives the message back (rule J9).
"""

NO_MESSAGE: Final = "millpond-no-message"
"""The token of a job that has no message now."""

FAILED_MS: Final = 30 * 86_400_000
"""How long a job that has not succeeded is remembered: as long as its dead letter, or a late message, may
live. A key of an app's state with this time to live, or more, expires only after this much uptime (rule K5).
"""

NEVER_MS: Final = (1 << 63) - 1
CELERY_CLIENT_ID: Final = "millpond-celery"
"""The `client_id` of Celery's processes, by which a queue's members are known to be Celery's."""

_QUEUE: Final = re.compile(r"(?:.+\.)?tasks\..+\.queue-.+(?<!\.dlq)")
_CELERY_QUEUE: Final = re.compile(r"(?:.+\.)?([\w-]+)\.queue-.+(?<!\.dlq)")
_STATE: Final = re.compile(r"(?:.+\.)?tasks\..+\.state")
_FOLLOW_UP: Final = b',"is_follow_up":true'
DUE_DIGITS_MAX: Final = 18
_FORM: Final = re.compile(rb"([01])([01])(?: (\d{1,%d}))?( tentative)?" % DUE_DIGITS_MAX)


class Mark(NamedTuple):
    """The header MARK of a job's record: what the owner has to know about the record without decoding it."""

    is_protected: bool
    """Whether only the owner may change the key."""
    is_checked: bool = False
    """Whether the job depends on a message or on other jobs, so that the owner checks it now and then."""
    due_ms: int = NEVER_MS
    """When the owner has something to do for it. 0: at once."""
    is_tentative: bool = False
    """Whether the owner may still remove the record of a new job. Reads of its key wait meanwhile."""

    def __bytes__(self) -> bytes:
        text = b"%d%d" % (self.is_protected, self.is_checked)
        if self.due_ms != NEVER_MS:
            text += b" %d" % self.due_ms
        if self.is_tentative:
            text += b" tentative"
        return text


@lru_cache(maxsize=64)  # most records have one of a few marks
def mark_in(header: bytes) -> Mark | None:
    """Decode the value of the header. None if it is not a mark."""
    if (found := _FORM.match(header)) is None:
        return None
    is_protected, is_checked, due, tentative = found.groups()
    due_ms = NEVER_MS if due is None else int(due)
    return Mark(is_protected == b"1", is_checked == b"1", due_ms, tentative is not None)


def owned_job_error() -> Forbidden:
    """Return the refusal of a write to a job that has an owner, which only a legacy SDK attempts."""
    resource = "this job, which a newer millpond has taken over; upgrade this program"
    return Forbidden(principal="an older millpond", operation="change", resource=resource)


def is_queue_of_app(topic: str) -> bool:
    """Whether a topic has the messages of an app's jobs, of any priority. Dead letters do not count."""
    return _QUEUE.fullmatch(topic) is not None


def celery_group_of(topic: str) -> str | None:
    """Return the group of Celery's workers for a topic, or None if the topic is not named like a Celery
    queue.
    """
    return None if (found := _CELERY_QUEUE.fullmatch(topic)) is None else found[1]


def has_jobs(topic: str) -> bool:
    """Whether a topic is named like a queue of an app, or of Celery."""
    return is_queue_of_app(topic) or celery_group_of(topic) is not None


def is_state_of_app(topic: str) -> bool:
    """Whether a topic has the records of an app's jobs."""
    return _STATE.fullmatch(topic) is not None


def as_follow_up(message: bytes) -> bytes:
    """Mark a job's message, a JSON object, as a *follow-up*: one that a running job has enqueued."""
    return message[:-1] + _FOLLOW_UP + b"}"


def is_follow_up(message: bytes | None) -> bool:
    """Whether a job's message is a follow-up, which may use more of a full disk's reserve than new work
    (rule 73). The mark is the last field, so the message need not be parsed.
    """
    return message is not None and message.endswith(_FOLLOW_UP + b"}")
