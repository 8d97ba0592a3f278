"""Validates the messages that clients ask to schedule, for `schedules.coordinator`."""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.wire.companions import PRIORITIES
from millpond.wire.cron import next_run
from millpond.wire.errors import InvalidRequest, RecordTooLarge
from millpond.wire.needs import Need
from millpond.wire.schedules import (
    AHEAD_MS_MAX,
    ID_BYTES_MAX,
    YEAR_MS,
    made_id,
)
from millpond_broker.core.access.changes import SUBJECT_CHARACTERS_MAX
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.schedules.messages import NORMAL, RUN_TTL, Message
from millpond_broker.core.schedules.runs import CLOCKS_DIFFER_MS
from millpond_broker.core.storage.batch_changes import BatchSettings, lacks_key

MILLISECONDS_FROM: Final = 10**11
"""The lowest plausible time in ms, in 1973. A smaller one was probably given in seconds by mistake."""
TTL_MS_MAX: Final = 100 * YEAR_MS
BESIDE_MESSAGE_BYTES: Final = 4096
"""The bytes of a batch that are reserved for everything but a message's key, value and headers. They suffice
after a rewrite too.
"""


class NewMessage(NamedTuple):
    """A message to be scheduled. It has one of `at_ms`, `delay_ms` and `cron`."""

    topic_id: bytes
    value: bytes | None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes], ...] = ()
    id: str = ""
    priority: int = NORMAL
    at_ms: int | None = None
    delay_ms: int | None = None
    cron: str = ""
    timezone: str = ""
    is_cancellation: bool = False
    """Whether a transaction cancels the message with this id. Then no time, delay or `cron` is set."""
    ttl_ms: int | None = None
    """The time to live of each run of `cron`."""
    owner: str = ""
    """The principal that schedules the message; empty without security."""
    delayed_at_ms: int = 0
    """For a message that is restored from a backup: when its delay began. The delay ends at `at_ms`, or
    with the first run of `cron` after this time.
    """
    generated_id: str = ""
    """For a message that is restored without an `id`: the one that an earlier cluster has generated."""
    need: Need = "new work"

    @property
    def stored_id(self) -> str:
        """The id that is stored with the message; empty if the coordinator is to generate one."""
        return self.id or self.generated_id


def validated_message(new: NewMessage, topic: TopicImage, now_ms: int, batch_bytes_max: int) -> Message:
    """Validate a new message, and return it as it is to be stored.

    Raises InvalidRequest, InvalidRecord and RecordTooLarge.
    """
    if new.key is None and BatchSettings.of(topic.config).needs_keys:
        raise lacks_key(topic.name)
    _check_id(new.id)
    if new.generated_id and (new.id or made_id(new.generated_id) is None):
        raise InvalidRequest(reason="a generated id must be one that a broker has made, and the only id")
    if len(new.owner) > SUBJECT_CHARACTERS_MAX:
        raise InvalidRequest(reason=f"an owner may have up to {SUBJECT_CHARACTERS_MAX} characters")
    if not 0 <= new.priority < len(PRIORITIES):
        raise InvalidRequest(reason=f"priority {new.priority} is not one of 0 to {len(PRIORITIES) - 1}")
    if new.cron and not new.id:
        raise InvalidRequest(reason="a cron schedule needs an id, by which it is replaced")
    headers = new.headers
    if new.ttl_ms is not None:
        if not 0 < new.ttl_ms <= TTL_MS_MAX:
            raise InvalidRequest(
                reason=f"a time to live of {new.ttl_ms} ms is 0 or more than a hundred years"
            )
        headers = ((RUN_TTL, str(new.ttl_ms).encode()), *headers)
    message = Message(
        _due_ms(new, now_ms),
        new.topic_id,
        new.value,
        new.key,
        headers,
        new.stored_id,
        new.priority,
        new.cron,
        new.timezone,
        owner=new.owner,
    )
    limit = min(topic.config.record_bytes_max, batch_bytes_max - BESIDE_MESSAGE_BYTES)
    # The later runs of a cron schedule have one more header.
    largest = message.after(message.due_ms) if message.cron else message
    if largest.size_bytes > limit:
        raise RecordTooLarge(size_bytes=largest.size_bytes, limit_bytes=limit)
    return message


def _check_id(chosen: str) -> None:
    if len(chosen.encode()) > ID_BYTES_MAX:
        raise InvalidRequest(reason=f"an id may have up to {ID_BYTES_MAX} bytes, not {len(chosen.encode())}")
    if made_id(chosen) is not None:
        raise InvalidRequest(reason=f"id {chosen!r} looks like one that brokers generate; choose another")


def _waits_since_ms(new: NewMessage, now_ms: int) -> int:
    """Return the time after which a cron schedule has its first run. One that comes from another cluster may
    have missed that run, or have had this cluster's next run already, by a clock that was a little ahead.
    """
    if not new.delayed_at_ms:
        return now_ms
    if new.delayed_at_ms < MILLISECONDS_FROM:
        raise InvalidRequest(
            reason=f"a schedule cannot have waited since {new.delayed_at_ms} ms, before 1973"
        )
    return min(new.delayed_at_ms, now_ms + CLOCKS_DIFFER_MS)


def _due_ms(new: NewMessage, now_ms: int) -> int:
    """Return when the message is due. A time that has passed is due at once."""
    if new.cron:
        return next_run(new.cron, new.timezone, _waits_since_ms(new, now_ms))
    if new.delay_ms is not None:
        if not 0 <= new.delay_ms <= AHEAD_MS_MAX:
            raise InvalidRequest(reason=f"a delay of {new.delay_ms} ms is negative or more than ten years")
        return now_ms + new.delay_ms
    if new.at_ms is None:
        raise InvalidRequest(reason="a scheduled message needs a time or a delay")
    if new.at_ms < MILLISECONDS_FROM:
        raise InvalidRequest(reason=f"{new.at_ms} ms is before 1973; times are in milliseconds since 1970")
    if new.at_ms > now_ms + AHEAD_MS_MAX:
        raise InvalidRequest(reason=f"{new.at_ms} ms is more than ten years ahead")
    return new.at_ms
