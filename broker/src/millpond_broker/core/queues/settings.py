"""The settings of a queue group on a topic, which are part of the cluster's metadata (rule Q0).

Commands and snapshots hold the settings as texts by key, and omit defaults. Every broker parses these texts
when it applies a command (`core/metadata/queues.py`). All brokers must interpret and refuse a text alike, so
a new key or meaning needs a new feature level, and the words of the errors here must never change.

A setting has a field in `QueueSettings`, and a row in `_SETTINGS` with its key, parser and feature level.
`queues/registry.py` changes the settings, and dispatchers read them with `settings_of`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS, companion_id
from millpond.wire.errors import InvalidConfig
from millpond.wire.fair import check_fair_order, is_fair_option
from millpond.wire.filters import parse_filter
from millpond.wire.jobs import is_queue_of_app
from millpond_broker.core.metadata.stored_levels import (
    ABANDONED_LEVEL,
    FAIR_ORDER_LEVEL,
    PAUSED_KEYS_LEVEL,
    QUEUE_RULES_LEVEL,
)
from millpond_broker.core.queues.paused_keys import KEYS_MAX
from millpond_broker.core.queues.webhook import SECRET_PREFIX, secret_bytes

if TYPE_CHECKING:  # the metadata contain these settings
    from millpond_broker.core.metadata.image import MetadataImage, TopicImage

Pairs = tuple[tuple[str, str], ...]
"""Settings as (key, text)."""

ORDERS: Final = ("none", "key", "strict")
"""The values of `order`, from the weakest to the strictest."""
MS_MAX: Final = 366 * 24 * 3_600_000
"""The limit of every duration in the settings: a year."""
LEASE_MS_MIN: Final = 1000
"""The shortest lease. A worker renews its leases several times within this time."""
RETRIES_MAX: Final = 200
"""The maximum number of retries of one message. Every broker holds the list, in every metadata image."""
DEPTH_MAX: Final = 1 << 53
RATE_MIN: Final = 1e-6
RATE_MAX: Final = 1e9
WEBHOOK_CHARACTERS_MAX: Final = 2000
PATTERN_CHARACTERS_MAX: Final = 255
SECRET_BYTES_MIN: Final = 24
SECRET_BYTES_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The settings of a queue group on a topic. Times are in ms."""

    retries_ms: tuple[int, ...] | None = None
    """The delay before each retry. None: the worker's own delays apply, or else the default ones."""
    lease_ms: int = 120_000
    """A worker that is silent for this long counts as dead, and loses its leases."""
    ttl_ms: int | None = None
    """The age at which a message expires: it is settled without being handled."""
    depth: int | None = None
    """With this many unsettled messages on the topic, sends are refused."""
    order: str = "none"
    """One of `ORDERS`."""
    dead_letter: bool = True
    """Whether a message that has failed for good is kept in the dead letters."""
    webhook: str = ""
    """The URL that is notified of messages that have failed for good."""
    rate: float | None = None
    """The most messages a second that are leased to the whole group."""
    is_paused: bool = False
    """Whether leasing is paused."""
    seen_day: int = 0
    """The latest day, counted from 1970, on which the group is known to have been used (rule Q12)."""
    is_abandoned: bool = False
    """Whether retention has stopped waiting for the queue, so that it may have missed messages (rule Q12)."""
    since: int = 0
    """The metadata version in which the queue was registered. A recreated queue has a different one."""
    webhook_secret: str = ""
    """The secret that signs calls of the webhook."""
    fair: str = ""
    """By what messages take turns (rule Q19): "key", "header:NAME", or "" for no turns.

    A queue cannot also have an order.
    """
    filter: str = ""
    """Which messages the queue gets (rule Q21); empty: all."""
    give_up_after_ms: int | None = None
    """A failure is final this long after the first delivery (rule Q5)."""
    depth_per_key: int | None = None
    """With this many unsettled messages of a key in a partition, sends with that key are refused."""
    on_dead: str = "skip"
    """What a final failure does in an ordered queue: "skip" the message, or "pause" its key behind it."""
    paused_keys: Mapping[int, bytes] = field(default_factory=dict, hash=False, repr=False)
    """The keys whose messages are not leased, by their `order_key` (rule Q25)."""
    borrowed_keys: Mapping[int, bytes] = field(default_factory=dict, compare=False, repr=False)
    """Only in `effective_settings_of`: likewise, the keys that redriven dead letters hold (rule Q28)."""


DEFAULTS: Final = QueueSettings()


def settings_of(image: MetadataImage, topic_id: bytes, group: str) -> QueueSettings:
    """The settings of a group on a topic; the defaults if it has none."""
    topic = queue_topic(image, topic_id, group)
    if topic is None:
        return DEFAULTS
    settings = topic.queues.get(group, DEFAULTS)
    if settings.order != "none" and is_task_queue(
        topic.name, group
    ):  # from queue defaults, or stored earlier
        return replace(settings, order="none", on_dead="skip", depth_per_key=None)
    return settings


def is_task_queue(topic: str, group: str) -> bool:
    """Whether a group is that of an app's workers. Its queue has no order (rule J21)."""
    return group == topic and is_queue_of_app(topic)


def lacks_order(image: MetadataImage, topic_id: bytes, group: str, order: str) -> bool:
    """Whether a queue has yet to store the order that a worker of this topic asks for (rule Q7)."""
    topic = queue_topic(image, topic_id, group)
    if topic is None or group not in topic.queues or is_task_queue(topic.name, group):
        return False
    if topic.topic_id != topic_id and is_dead_letter_topic(image, topic_id):
        return False  # a reader of dead letters does not order their queue
    stored = topic.queues[group]
    must_stay_by_key = stored.order == "key" and (stored.paused_keys or stored.depth_per_key or stored.fair)
    return ORDERS.index(order) > ORDERS.index(stored.order) and not must_stay_by_key


def effective_settings_of(image: MetadataImage, topic_id: bytes, group: str) -> QueueSettings:
    """The settings by which a leader leases. Only a primary cluster gives new leases (rule M1)."""
    settings = settings_of(image, topic_id, group)
    if settings.order != "none":
        letters = image.topics.get(image.topic_ids.get(image.topics[topic_id].name + DEAD_LETTERS, b""))
        if letters is not None and (borrowed := letters.queues.get(group, DEFAULTS).paused_keys):
            settings = replace(settings, borrowed_keys=borrowed)
    return settings if image.role.is_primary else replace(settings, is_paused=True)


def queue_topic(image: MetadataImage, topic_id: bytes, group: str) -> TopicImage | None:
    """Return the topic that holds a group's settings for this topic; None if this topic does not exist.

    That is the topic itself, unless it is a companion of another topic, its owner (rule Q8). A priority topic
    always has the settings of its owner. A dead-letter topic has them if the group has a queue on the owner.
    """
    topic = image.topics.get(topic_id)
    if topic is None:
        return None
    owner_name, _, suffix = topic.name.rpartition(".")
    owner_id = image.topic_ids.get(owner_name)
    if owner_id is None:
        return topic
    owner = queue_topic(image, owner_id, group)
    if f".{suffix}" == DEAD_LETTERS:
        has_queue_on_owner = owner is not None and group in owner.queues
        return owner if has_queue_on_owner else topic
    is_priority_topic = companion_id(topic_id, owner_id) == topic_id
    return owner if is_priority_topic else topic


def is_dead_letter_topic(image: MetadataImage, topic_id: bytes) -> bool:
    """Whether dead letters of another topic go to this one, whoever created it (rule Q8)."""
    topic = image.topics.get(topic_id)
    if topic is None or not topic.name.endswith(DEAD_LETTERS):
        return False
    return topic.name.removesuffix(DEAD_LETTERS) in image.topic_ids


def day_of(now_ms: int) -> int:
    """The day of a time in ms since 1970, for `QueueSettings.seen_day`."""
    return now_ms // (24 * 3_600_000)


def changed(
    base: QueueSettings, put: Pairs, unset: Sequence[str] = (), level: float = math.inf
) -> QueueSettings:
    """Return `base` with the settings in `put` applied, and those in `unset` reset to their defaults.

    Raises InvalidConfig, which names the key. A key that needs a higher feature level than `level` is refused
    as unknown.
    """
    named: set[str] = set()
    values: dict[str, Any] = {}
    resets = [(key, None) for key in unset]
    for key, text in (*put, *resets):
        if key in named:
            raise InvalidConfig(key=key, reason="is given twice")
        named.add(key)
        setting = _find_setting(key, level)
        if text is None:
            values[setting.field] = getattr(DEFAULTS, setting.field)
        else:
            values[setting.field] = setting.parse(key, text)
    settings = replace(base, **values)
    if settings.fair and settings.order != "none":
        key = "fair" if "fair" in named else "order"
        if level < FAIR_ORDER_LEVEL:
            raise InvalidConfig(key=key, reason="a queue cannot have both an order and fair turns")
        check_fair_order(key, settings.fair, settings.order)
    check_key_settings(settings)
    return settings


def check_key_settings(settings: QueueSettings) -> None:
    """Raise InvalidConfig if a setting for keys lacks its order, or if too many keys are paused."""
    if settings.on_dead == "pause":
        _choice_parser("key", "strict")("order", settings.order)
    if settings.paused_keys or settings.depth_per_key:
        _choice_parser("key")("order", settings.order)
        _integer_parser(0, KEYS_MAX)("paused_keys", str(len(settings.paused_keys)))


def level_of(key: str) -> int:
    """The feature level that a key needs."""
    return _SETTINGS[key].level if key in _SETTINGS else 0


def over_fallbacks(
    defaults: QueueSettings,
    current: QueueSettings,
    put: Mapping[str, str],
    unset: Sequence[str],
    fallbacks: Sequence[str],
) -> dict[str, str]:
    """Return the settings to put, where some keys of `put` are only `fallbacks`.

    A fallback is left out if the queue's `current` settings have its key, unless that is being `unset`.
    Not all turns go with an order, so either of them displaces a fallback for both. A fallback that remains
    takes its value from the topic's `defaults`, if those have one.
    """
    explicit = {key: text for key, text in put.items() if key not in fallbacks}
    decided = {key: text for key, text in to_pairs(current) if key not in unset} | explicit
    if decided.get("fair") or decided.get("order", "none") != "none":
        decided |= {"fair": "", "order": ""}
    topic_defaults = dict(to_pairs(defaults))
    remaining = {key: topic_defaults.get(key, text) for key, text in put.items() if key not in decided}
    return explicit | remaining


def to_pairs(settings: QueueSettings) -> Pairs:
    """The settings that differ from the defaults, as (key, text)."""
    return tuple(
        (key, setting.format(getattr(settings, setting.field)))
        for key, setting in sorted(_SETTINGS.items())
        if getattr(settings, setting.field) != getattr(DEFAULTS, setting.field)
    )


def shown_pairs(settings: QueueSettings) -> Pairs:
    """The same as `to_pairs`, without secrets, for clients."""
    return tuple((key, text) for key, text in to_pairs(settings) if key not in SECRETS)


def new_settings(defaults: Mapping[str, QueueSettings], topic: str) -> QueueSettings:
    """The settings of a new queue on a topic: those of the longest pattern that matches its name."""
    matching = [pattern for pattern in defaults if matches(pattern, topic)]
    if not matching:
        return DEFAULTS
    longest = max(matching, key=lambda pattern: (len(pattern), pattern))
    return defaults[longest]


def matches(pattern: str, name: str) -> bool:
    """Whether a name matches a pattern, in which `*` stands for any text."""
    first, *parts = pattern.split("*")
    if not parts:
        return pattern == name
    *middle, last = parts
    if not name.startswith(first) or not name.endswith(last):
        return False
    if len(name) < len(first) + len(last):  # the two would overlap
        return False
    at = len(first)
    end = len(name) - len(last)
    for part in middle:
        part_at = name.find(part, at, end)
        if part_at < 0:
            return False
        at = part_at + len(part)
    return True


class _Setting(NamedTuple):
    """How one setting is converted between its text and its field of `QueueSettings`."""

    field: str
    parse: Callable[[str, str], object]
    """Converts (key, text) to the value. Raises InvalidConfig."""
    format: Callable[[Any], str] = str
    level: int = 0
    """The feature level that the key needs. Below it, every broker refuses the key as unknown, as the older
    brokers do. Those may still propose a command that has it.
    """


def _find_setting(key: str, level: float) -> _Setting:
    if key not in _SETTINGS or level < _SETTINGS[key].level:
        close = get_close_matches(key, _GUESSED, n=1)
        guess = f"; did you mean {close[0]}?" if close else ""
        raise InvalidConfig(key=key, reason=f"unknown setting{guess}")
    return _SETTINGS[key]


def _integer_parser(minimum: int, maximum: int, unit: str = "") -> Callable[[str, str], int]:
    def parse(key: str, text: str) -> int:
        is_digits = text.isascii() and text.isdigit()
        if not is_digits or len(text) > 20:
            raise InvalidConfig(key=key, reason=f"{text[:40]!r} is not a whole number from 0 on")
        if not minimum <= int(text) <= maximum:
            raise InvalidConfig(
                key=key, reason=f"{int(text)}{unit} is not within {minimum} to {maximum}{unit}"
            )
        return int(text)

    return parse


def _parse_delays(key: str, text: str) -> tuple[int, ...]:
    parts = text.split(",", RETRIES_MAX) if text else []
    if len(parts) > RETRIES_MAX:
        raise InvalidConfig(key=key, reason=f"has more than {RETRIES_MAX} delays")
    return tuple(_integer_parser(0, MS_MAX, " ms")(key, part) for part in parts)


def _choice_parser(*choices: str) -> Callable[[str, str], str]:
    def parse(key: str, text: str) -> str:
        if text not in choices:
            raise InvalidConfig(key=key, reason=f"{text[:40]!r} is not one of {', '.join(choices)}")
        return text

    return parse


def _parse_flag(key: str, text: str) -> bool:
    return _choice_parser("true", "false")(key, text) == "true"


def _parse_rate(key: str, text: str) -> float:
    try:
        rate = float(text) if len(text) <= 40 else math.nan
    except ValueError:
        rate = math.nan
    if not RATE_MIN <= rate <= RATE_MAX:
        raise InvalidConfig(key=key, reason=f"{text[:40]!r} is not a number of messages a second")
    return rate


def _parse_fair(key: str, text: str) -> str:
    if not is_fair_option(text):
        raise InvalidConfig(key=key, reason=f"{text[:40]!a} is neither key nor header:NAME")
    return text


def _parse_filter(_key: str, text: str) -> str:
    parse_filter(text)
    return text


def _parse_webhook_url(key: str, text: str) -> str:
    if not text.startswith(("http://", "https://")) or len(text) > WEBHOOK_CHARACTERS_MAX:
        raise InvalidConfig(key=key, reason=f"is not an address of up to {WEBHOOK_CHARACTERS_MAX} characters")
    return text


def _parse_webhook_secret(key: str, text: str) -> str:
    try:
        size = len(secret_bytes(text))
    except ValueError:
        size = 0
    if not SECRET_BYTES_MIN <= size <= SECRET_BYTES_MAX:
        reason = f"is not {SECRET_PREFIX} and the base64 of {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes"
        raise InvalidConfig(key=key, reason=reason)
    return text


def _format_flag(value: bool) -> str:
    return "true" if value else "false"


_SETTINGS: Final[Mapping[str, _Setting]] = {
    "retries": _Setting("retries_ms", _parse_delays, lambda delays: ",".join(map(str, delays))),
    "lease": _Setting("lease_ms", _integer_parser(LEASE_MS_MIN, MS_MAX, " ms")),
    "ttl": _Setting("ttl_ms", _integer_parser(1, MS_MAX, " ms")),
    "depth": _Setting("depth", _integer_parser(1, DEPTH_MAX)),
    "order": _Setting("order", _choice_parser(*ORDERS)),
    "dead_letter": _Setting("dead_letter", _parse_flag, _format_flag),
    "webhook": _Setting("webhook", _parse_webhook_url),
    "rate": _Setting("rate", _parse_rate, repr),
    "paused": _Setting("is_paused", _parse_flag, _format_flag),
    "seen": _Setting("seen_day", _integer_parser(0, 1 << 31)),
    "abandoned": _Setting("is_abandoned", _parse_flag, _format_flag, level=ABANDONED_LEVEL),
    "since": _Setting("since", _integer_parser(0, (1 << 64) - 1)),
    "webhook_secret": _Setting("webhook_secret", _parse_webhook_secret),
    "fair": _Setting("fair", _parse_fair, level=QUEUE_RULES_LEVEL),
    "filter": _Setting("filter", _parse_filter, level=QUEUE_RULES_LEVEL),
    "give_up_after": _Setting("give_up_after_ms", _integer_parser(1, MS_MAX, " ms"), level=QUEUE_RULES_LEVEL),
    "depth_per_key": _Setting("depth_per_key", _integer_parser(1, DEPTH_MAX), level=PAUSED_KEYS_LEVEL),
    "on_dead": _Setting("on_dead", _choice_parser("skip", "pause"), level=PAUSED_KEYS_LEVEL),
}
"""The settings, by the key used in commands, snapshots and errors."""
_GUESSED: Final = tuple(key for key in _SETTINGS if key != "webhook_secret" and not level_of(key))
"""The keys suggested for an unknown one. Brokers of all versions have to refuse it with the same words."""
SECRETS: Final = ("webhook_secret",)
"""Keys whose values are never shown."""
