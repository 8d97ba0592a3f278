"""Names that producers, workers and brokers agree on: companion topics, and the headers of messages.

A companion topic is a plain topic that belongs to another. It is either a priority topic, such as
`emails.low` with the messages of `emails` that may wait, or the dead-letter topic `emails.dlq`, with those
that no worker could handle.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, Literal

Priority = Literal["critical", "high", "normal", "low", "background"]
"""A message's priority in a work queue, listed from most to least urgent."""
PRIORITIES: Final[tuple[Priority, ...]] = ("critical", "high", "normal", "low", "background")
"""From the most to the least urgent. Messages of normal priority are in the topic itself."""

WEIGHTS: Final[Mapping[str, int]] = MappingProxyType(
    {"critical": 50, "high": 25, "normal": 15, "low": 7, "background": 3}
)
"""How many of a hundred messages a worker takes from each priority while all have some."""

DEAD_LETTERS: Final = ".dlq"
"""The suffix of the name of a topic's dead letter topic."""

DEAD: Final = "millpond-dead-"
"""The prefix of the names of a dead letter's headers."""

EXPIRES: Final = "millpond-expires"
"""Header: when the message expires, as text, in ms since 1970. Workers do not handle it after that."""

REPLIES: Final = "millpond.replies"
"""The topic for replies to requests. In a secured cluster, see `replies`."""

TRACES: Final = "millpond.traces"
"""The topic for the spans of traced messages."""

BUILT_IN_TOPICS: Final = frozenset(
    "kafka.gateways kafka.groups kafka.refusals kafka.transactions millpond.replies millpond.traces"
    " mqtt.live mqtt.messages mqtt.queues mqtt.rejections mqtt.retained mqtt.sessions mqtt.webhooks".split()
)
"""The topics that gateways and the SDK create for themselves."""

TO_BE_REPLACED: Final = 1
"""The setting `restoring` of an unused topic that a restore, or the Celery worker whose own queue it is, is
about to delete with its companions.
"""

LAST_RUN: Final = "millpond-last-run"
"""Header of a message of a cron schedule: when the run before was due, as text, in ms since 1970."""

DUE: Final = "millpond-due"
"""Header of a message of a cron schedule: when this run was due, as text, in ms since 1970."""

REPLY_TO: Final = "millpond-reply-to"
"""Header of a request: where the reply goes, as `topic/partition`."""

REQUEST_ID: Final = "millpond-request-id"
"""Header of a request, and of its reply: which request it is."""

REQUEST_ERROR: Final = "millpond-request-error"
"""Header of a reply: the request failed, and this is why."""


def companion(topic: str, priority: str) -> str:
    """Return the name of the priority topic that has the messages of `topic` with this priority.

    Raises ValueError for a priority that does not exist.
    """
    if priority not in PRIORITIES:
        raise ValueError(f"priority must be one of {', '.join(PRIORITIES)}, not {priority!r}")
    return topic if priority == "normal" else f"{topic}.{priority}"


def no_priorities_if_compacted(topic: str) -> str:
    """Return why a message with a priority is rejected."""
    return f"{topic!r} is compacted, and a key has one latest value only within one log; omit the priority"


def companion_id(random_id: bytes, owner: bytes) -> bytes:
    """Return the id for a companion of the topic with the id `owner`.

    The id's first half is that of `random_id`. Its second half is a digest of the first half and of the
    owner's id. So a topic is a companion exactly if this function returns its id unchanged.

    The metadata thus need no field for the relation, and every version of the broker preserves it. A topic
    that a user has created under the name of a companion has a wholly random id, and belongs to no other
    topic.
    """
    half = random_id[: len(owner) // 2]
    return half + hashlib.blake2b(half + owner, digest_size=len(owner) - len(half)).digest()
