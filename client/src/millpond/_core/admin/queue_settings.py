"""The settings of a queue, for the SDK, the command line and the gateways.

A new setting gets a row in `QUEUE_SETTINGS`, and a field in both `QueueSettings` and `QueueChanges`. Brokers
check its bounds with a parser of their own, because their refusals are replicated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, Final, Literal, NamedTuple, TypedDict, get_args

from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration, Retries, in_seconds, is_number, waits_of
from millpond.wire.errors import InvalidConfig
from millpond.wire.fair import is_fair_option
from millpond.wire.filters import is_filter

Kind = Literal["waits", "seconds", "count", "number", "flag", "text"]
"""The type of a queue setting's value."""
Order = Literal["none", "key", "strict"]
"""A queue's ordering mode: unordered, in order per key, or in order per partition."""
ON_DEAD: Final = ("skip", "pause")
"""The values of `on_dead`."""


@dataclass(frozen=True, kw_only=True)
class QueueSettings(AsDict):
    """The settings of a work queue.

    Durations are in seconds. For a limit, `None` means unlimited.
    """

    retries: tuple[float, ...] | None = None
    """The delay before each retry, for workers that do not set their own. `None` means the default delays,
    which total half a day.
    """
    lease: float = 120.0
    """How long a worker can be unresponsive before it is considered failed."""
    ttl: float | None = None
    """The time to live. Older messages are settled without being delivered."""
    depth: int | None = None
    """The number of unsettled messages at which sends to the topic raise `QueueFull`. Only messages that
    match `filter` count. A very large batch can exceed the limit, and so can sends just after the depth, the
    filter or the leader changes.
    """
    rate: float | None = None
    """The rate limit for the whole group, in messages per second."""
    order: Order = "none"
    """`"key"` processes messages in order per key, `"strict"` per partition, and `"none"` in any order. A
    worker that asks for a stricter order stores it here.
    """
    dead_letter: bool = True
    """Whether a message becomes a dead letter when its last retry fails. If false, it is dropped."""
    paused: bool = False
    """Whether `pause_queue` has stopped delivery."""
    webhook: str | None = None
    """A URL that is notified when a message fails permanently. Its secret is never shown."""
    fair: str | None = None
    """What to share workers fairly by: `"key"` or `"header:NAME"`. Messages with different values take turns.
    In an ordered queue, `fair` and `order` must both be `"key"`.
    """
    filter: str | None = None
    """An expression that selects the messages that the queue receives, such as
    `"header:type = order and key starts with eu-"`. It applies to all priorities. A redrive ignores it.
    """
    give_up_after: float | None = None
    """The time from a message's first delivery after which its next failure is final. It never interrupts a
    handler, but it cuts a retry delay short for one last attempt. If it elapses during an attempt, that
    attempt's failure is final even though `is_last_attempt` was false. A redrive restarts the clock.
    """
    depth_per_key: int | None = None
    """The number of unsettled messages of one key at which sends with that key raise `QueueFull`. It needs
    `order="key"`. While no worker runs, a key can exceed it after a failover or in a very large backlog.
    """
    on_dead: Literal["skip", "pause"] = "skip"
    """What happens to a key when one of its messages fails permanently. With `"skip"`, its next message runs.
    With `"pause"`, the failed message keeps its place and holds the key: `retry_now` runs it again, and
    `skip_message` skips it. `"pause"` requires the queue's `order` to be `"key"` or `"strict"`.
    """
    paused_keys: int = 0
    """The number of keys that `pause_queue` has paused. `paused_keys()` lists them."""


class QueueChanges(TypedDict, total=False):
    """The queue settings that can be changed. `None` restores the default, and `...` changes nothing."""

    retries: Retries | EllipsisType | None
    give_up_after: Duration | EllipsisType | None
    rate: float | EllipsisType | None
    lease: Duration | EllipsisType | None
    ttl: Duration | EllipsisType | None
    depth: int | EllipsisType | None
    dead_letter: bool | EllipsisType | None
    order: Order | EllipsisType | None
    depth_per_key: int | EllipsisType | None
    on_dead: Literal["skip", "pause"] | EllipsisType | None
    fair: str | EllipsisType | None
    filter: str | EllipsisType | None
    webhook: str | EllipsisType | None
    webhook_secret: str | EllipsisType | None


class Setting(NamedTuple):
    """The definition of a queue setting, shared by the SDK, the command line and the gateways."""

    kind: Kind
    meaning: str
    """The setting's description in command-line help."""
    form: str = ""
    """The placeholder for the value in command-line help."""
    choices: tuple[str, ...] = ()
    is_valid: Callable[[str], bool] = lambda _text: True
    """A client-side check of the value, for gateways that store it before any broker has seen it."""


QUEUE_SETTINGS: Final[Mapping[str, Setting]] = {
    "retries": Setting("waits", "Delays between attempts.", "SECONDS,…"),
    "give_up_after": Setting("seconds", "Stop retrying this long after the first delivery.", "SECONDS"),
    "rate": Setting("number", "Group-wide rate limit, in messages per second.", "N"),
    "lease": Setting(
        "seconds", "Redeliver a message if its worker is unresponsive for this long.", "SECONDS"
    ),
    "ttl": Setting("seconds", "Drop messages that are not handled within this time.", "SECONDS"),
    "depth": Setting("count", "Reject sends while this many messages are unfinished.", "N"),
    "depth_per_key": Setting(
        "count", "Reject sends of a key while this many of its messages are unfinished.", "N"
    ),
    "order": Setting(
        "text",
        "Process messages in order per key (key) or per partition (strict).",
        choices=get_args(Order),
    ),
    "on_dead": Setting(
        "text",
        "In an ordered queue, skip a message that failed permanently, or pause its key.",
        "skip|pause",
        choices=ON_DEAD,
        is_valid=lambda text: text in ON_DEAD,
    ),
    "fair": Setting(
        "text", "Share workers fairly by key or header value.", "key|header:NAME", is_valid=is_fair_option
    ),
    "filter": Setting(
        "text", "Message filter for the queue, such as 'header:type = order'.", "TEXT", is_valid=is_filter
    ),
    "dead_letter": Setting("flag", "Whether to keep failed messages as dead letters."),
    "webhook": Setting("text", "A URL to call when a message fails permanently.", "URL"),
    "webhook_secret": Setting("text", "Secret used to sign webhook requests.", "SECRET"),
}

_PARSERS: Final[Mapping[Kind, Callable[[str], Any]]] = {
    "waits": lambda text: tuple(int(each) / 1000 for each in text.split(",") if each),
    "seconds": lambda text: int(text) / 1000,
    "count": int,
    "number": float,
    "flag": lambda text: text == "true",
    "text": str,
}


def parse_settings(texts: Mapping[str, str], paused_keys: int = 0) -> QueueSettings:
    """Parse the settings that a broker reports. Unknown ones, from a later version, are ignored."""
    known = texts.keys() & QUEUE_SETTINGS.keys() & QueueSettings.__annotations__.keys()
    values = {key: _PARSERS[QUEUE_SETTINGS[key].kind](texts[key]) for key in known}
    return QueueSettings(paused=texts.get("paused") == "true", paused_keys=paused_keys, **values)


def encode_settings(values: Mapping[str, Any]) -> tuple[dict[str, str], list[str]]:
    """Return the settings to set, as texts, and the names of those to reset. Raises InvalidConfig."""
    for key in values.keys() - QUEUE_SETTINGS.keys():
        raise TypeError(f"{key!r} is not a setting of queues; those are {', '.join(QUEUE_SETTINGS)}")
    texts = {
        key: _encode(key, value) for key, value in values.items() if value is not None and value is not ...
    }
    return texts, [key for key, value in values.items() if value is None]


def _encode(key: str, value: Any) -> str:
    match kind := QUEUE_SETTINGS[key].kind:
        case "waits":
            value = waits_of(value) if type(value) is int else value
            if isinstance(value, str) or not isinstance(value, Sequence):
                raise InvalidConfig(key=key, reason=f"{value!r} is not a list of seconds")
            return ",".join(_encode_as_ms(key, delay) for delay in value)
        case "seconds":
            return _encode_as_ms(key, value)
        case "flag":
            if not isinstance(value, bool):
                raise InvalidConfig(key=key, reason=f"{value!r} is neither True nor False")
            return str(value).lower()
        case "text":
            return str(value)
    if not is_number(value) or (kind == "count" and value != int(value)):
        raise InvalidConfig(key=key, reason=f"{value!r} is not a valid number for this setting")
    return str(int(value)) if kind == "count" else repr(float(value))


def _encode_as_ms(key: str, duration: Duration) -> str:
    seconds = in_seconds(duration)
    if not is_number(seconds) or seconds < 0:
        raise InvalidConfig(key=key, reason=f"{seconds!r} is not a number of seconds")
    return str(round(1000 * seconds))
