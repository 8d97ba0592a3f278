"""What clients and leaders agree on about the records of jobs that have an owner (rules J1 to J14)."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple, TypeAlias

from millpond.wire.errors import Forbidden

JOBS_LEVEL: Final = 15
"""The feature level from which the leaders of an app's state topic own its jobs."""

CATALOG_LEVEL: Final = 16
"""The feature level from which owners list and count jobs, and read a history whose head has its parts."""

STEPS_LEVEL: Final = 17
"""The feature level that today's commands need. An earlier owner would drop parts of the steps it stores."""

Need: TypeAlias = Literal["new work", "results", "follow-ups"]
"""Why something is written, which decides how much of a disk's reserve it may use (rule 73)."""

JOB: Final = "job:"
"""The prefix of the keys of statuses."""

MARK: Final = "millpond-job"
"""The header of a record that the owner has written. No client can write it."""

OWNED_VERSION: Final = (1 << 62) + 70
"""The version that the message of an owned job names as its claim. A released worker then tries to write the
job's status on this condition. The leader refuses that, and the worker gives the message back (rule J9).
"""

NO_MESSAGE: Final = "millpond-no-message"
"""The token of a job that has no message now. A search for this key is refused, because the released Go
client would take "not found" for an expired job (rule J9).
"""

FAILED_MS: Final = 30 * 86_400_000
"""How long a job that was not done is remembered: as long as its dead letter, or a late message, may live.
A key of an app's state that lives this long or longer gets this much uptime (rule K5).
"""

NEVER_MS: Final = (1 << 63) - 1

_QUEUE: Final = re.compile(r"(?:.+\.)?tasks\..+\.queue-.+(?<!\.dlq)")
_CELERY_QUEUE: Final = re.compile(r"(?:.+\.)?([\w-]+)\.queue-.+(?<!\.dlq)")
_STATE: Final = re.compile(r"(?:.+\.)?tasks\..+\.state")
_FOLLOW_UP: Final = b',"is_follow_up":true'
_FORM: Final = re.compile(rb"([01])([01])(?: (\d{1,18}))?( tentative)?")


class Mark(NamedTuple):
    """What the owner has to know about a record without reading it."""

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


def mark_in(header: bytes) -> Mark | None:
    """Decode the value of the header. None if it is not a mark."""
    if (found := _FORM.match(header)) is None:
        return None
    is_protected, is_checked, due, tentative = found.groups()
    due_ms = NEVER_MS if due is None else int(due)
    return Mark(is_protected == b"1", is_checked == b"1", due_ms, tentative is not None)


def owned_job_error() -> Forbidden:
    """Return the refusal of a write to a job that has an owner. A released reader that gets Forbidden still
    reports the job's state, and leaves the writing to others.
    """
    resource = "this job, which a newer millpond has taken over; upgrade this program"
    return Forbidden(principal="an older millpond", operation="change", resource=resource)


def is_queue_of_app(topic: str) -> bool:
    """Whether a topic has the messages of an app's jobs, of any priority. Dead letters do not count."""
    return _QUEUE.fullmatch(topic) is not None


def celery_group_of(topic: str) -> str | None:
    """Return the group that Celery's workers have, if a topic is named as one of their queues is."""
    return None if (found := _CELERY_QUEUE.fullmatch(topic)) is None else found[1]


def has_jobs(topic: str) -> bool:
    """Whether a topic is named as a queue of an app, or of Celery."""
    return is_queue_of_app(topic) or celery_group_of(topic) is not None


def is_state_of_app(topic: str) -> bool:
    """Whether a topic has the records of an app's jobs."""
    return _STATE.fullmatch(topic) is not None


def has_results(topic: str) -> bool:
    """Whether the keys of a topic are the state of an app, or the results of Celery."""
    return is_state_of_app(topic) or topic.endswith(".results")


def is_declaration(key: bytes) -> bool:
    """Whether a key of an app's state has what workers declare. It is small, and they need it to start."""
    return key in (b"deploys", b"releases", b"tasks") or key.startswith(b"tasks:")


def as_follow_up(message: bytes) -> bytes:
    """Add the field for `is_follow_up` to a JSON object."""
    return message[:-1] + _FOLLOW_UP + b"}"


def is_follow_up(message: bytes | None) -> bool:
    """Whether the message of a job ends with the field by which a running job has enqueued it (rule 73)."""
    return message is not None and message.endswith(_FOLLOW_UP + b"}")
