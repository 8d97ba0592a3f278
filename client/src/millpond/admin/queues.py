"""The methods of `client.admin` for work queues: their settings, what is in them, and their workers."""

from __future__ import annotations

import base64
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, Literal

from millpond._core.as_dict import AsDict
from millpond._core.durations import Backoff as Backoff  # noqa: PLC0414 - programs import it from here
from millpond._core.durations import Duration, Retries, in_seconds, is_number, waits_of
from millpond._transport.admin import queues as calls
from millpond._transport.connection import Connection
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_group_name

Order = Literal["none", "key", "strict"]


@dataclass(frozen=True, kw_only=True)
class QueueSettings(AsDict):
    """The settings of a queue group. Times are in seconds; None: there is no limit.

    Workers follow `retries` unless they set their own; None stands for the default, half a day in all. After
    the last retry a message becomes a dead letter, or is dropped without `dead_letter`. A worker that is
    silent for `lease` has failed. Messages older than `ttl` are settled undelivered. With `depth` unsettled
    messages, sends to the topic raise QueueFull. `rate` is in messages a second for the whole group.
    `webhook` is a URL that is notified of messages that have failed for good; its secret is not shown.
    `fair` is "key" or "header:NAME", by which waiting messages take turns; it cannot go with an `order`.
    """

    retries: tuple[float, ...] | None = None
    lease: float = 120.0
    ttl: float | None = None
    depth: int | None = None
    rate: float | None = None
    order: Order = "none"
    dead_letter: bool = True
    paused: bool = False
    webhook: str | None = None
    fair: str | None = None


@dataclass(frozen=True, kw_only=True)
class QueueListing:
    """A queue: a group of workers on a topic, with its settings."""

    topic: str
    group: str
    settings: QueueSettings

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return {"topic": self.topic, "group": self.group, **self.settings.as_dict()}


def new_webhook_secret() -> str:
    """Return a new secret for `alter_queue(webhook_secret=…)`. The webhook's receiver needs it too, and
    brokers never reveal it.
    """
    return f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"


class QueueAdmin:
    """Describes and changes work queues. Every call takes a `timeout` in seconds."""

    _connection: Connection

    async def list_queues(
        self, topic: str | None = None, *, timeout: Duration | None = None
    ) -> list[QueueListing]:
        """List the queues of one topic, or of all, sorted by topic and group. A queue exists once its first
        worker has connected. Raises UnknownTopic.
        """
        deadline = self._connection.deadline(timeout)
        if topic is not None:
            await self._connection.topic(topic, deadline)
        found = await calls.list_queues(self._connection, deadline)
        known = {(queue.topic, queue.group) for queue in found.queues}
        return [
            _to_listing(queue)
            for queue in found.queues
            # A group whose dead letters were opened again is entered with them, too.
            if topic in (None, queue.topic) and (_main_topic_of(queue.topic), queue.group) not in known
        ]

    async def alter_queue(
        self,
        topic: str,
        group: str,
        *,
        retries: Retries | EllipsisType | None = ...,
        rate: float | EllipsisType | None = ...,
        lease: Duration | EllipsisType | None = ...,
        ttl: Duration | EllipsisType | None = ...,
        depth: int | EllipsisType | None = ...,
        dead_letter: bool | EllipsisType | None = ...,
        order: Order | EllipsisType | None = ...,
        fair: str | EllipsisType | None = ...,
        webhook: str | EllipsisType | None = ...,
        webhook_secret: str | EllipsisType | None = ...,
        timeout: Duration | None = None,
    ) -> QueueListing:
        """Change settings of a queue: see `QueueSettings`. Omitted settings are unchanged, and None restores
        the default. Running workers pick up the change within a moment.

        `retries` has the seconds before each further attempt: a list, or a `Backoff`; a number, such as 3,
        takes that many of the default ones. A missing queue is created, so that it can be set up before its
        first worker connects. A `webhook` needs a `webhook_secret`, with which the receiver verifies the
        sender: `new_webhook_secret` makes one. Raises UnknownTopic, InvalidConfig, which names the setting,
        and InvalidRequest if the name belongs to a group of consumers.
        """
        check_group_name(group)
        config, unset = _encode_settings(
            retries=retries,
            rate=rate,
            lease=lease,
            ttl=ttl,
            depth=depth,
            dead_letter=dead_letter,
            order=order,
            fair=fair,
            webhook=webhook,
            webhook_secret=webhook_secret,
        )
        deadline = self._connection.deadline(timeout)
        changed = await calls.alter_queue(
            self._connection, topic, group, deadline, config=config, unset=unset, may_create=True
        )
        return _to_listing(changed)

    async def queue_defaults(self, *, timeout: Duration | None = None) -> dict[str, QueueSettings]:
        """Return the default settings for new queues, keyed by topic name pattern."""
        found = await calls.list_queues(self._connection, self._connection.deadline(timeout))
        return {pattern: _parse_settings(texts) for pattern, texts in found.defaults.items()}

    async def set_queue_defaults(
        self,
        pattern: str,
        *,
        retries: Retries | None = None,
        rate: float | None = None,
        lease: Duration | None = None,
        ttl: Duration | None = None,
        depth: int | None = None,
        dead_letter: bool | None = None,
        order: Order | None = None,
        fair: str | None = None,
        webhook: str | None = None,
        webhook_secret: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Set the default settings for new queues on topics whose names match a pattern. `*` matches any
        text; if several patterns match, the longest wins. Existing queues are unchanged.

        This replaces what was set for the pattern; without any setting, the pattern is removed. Raises
        InvalidConfig, which names the setting.
        """
        config, _ = _encode_settings(
            retries=retries,
            rate=rate,
            lease=lease,
            ttl=ttl,
            depth=depth,
            dead_letter=dead_letter,
            order=order,
            fair=fair,
            webhook=webhook,
            webhook_secret=webhook_secret,
        )
        await calls.set_defaults(self._connection, pattern, config, self._connection.deadline(timeout))

    async def pause_queue(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Stop delivering messages until `resume_queue`. Workers finish the messages that they hold. Raises
        UnknownTopic and UnknownGroup.
        """
        await self._set_paused(topic, group, {"paused": "true"}, timeout)

    async def resume_queue(self, topic: str, group: str, *, timeout: Duration | None = None) -> None:
        """Resume delivering the messages of a paused queue. Raises UnknownTopic and UnknownGroup."""
        await self._set_paused(topic, group, {"paused": "false"}, timeout)

    async def _set_paused(
        self, topic: str, group: str, config: Mapping[str, str], timeout: Duration | None
    ) -> None:
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        await calls.alter_queue(self._connection, topic, group, deadline, config=config)


def _main_topic_of(topic: str) -> str:
    """Return the queue's main topic for a dead-letter topic, and "" for any other topic."""
    name = topic.removesuffix(DEAD_LETTERS)
    if name == topic:
        return ""
    main, _, priority = name.rpartition(".")
    return main if priority in PRIORITIES else name


def _to_listing(queue: calls.QueueTexts) -> QueueListing:
    return QueueListing(topic=queue.topic, group=queue.group, settings=_parse_settings(queue.settings))


def _parse_settings(texts: Mapping[str, str]) -> QueueSettings:
    """Parse the settings that a broker reports. Unknown ones, from a later version, are ignored."""
    readers: dict[str, Callable[[str], Any]] = {
        "retries": lambda text: tuple(int(each) / 1000 for each in text.split(",") if each),
        "lease": _parse_ms_as_seconds,
        "ttl": _parse_ms_as_seconds,
        "depth": int,
        "rate": float,
        "order": str,
        "fair": str,
        "dead_letter": _is_true,
        "paused": _is_true,
        "webhook": str,
    }
    values: dict[str, Any] = {key: readers[key](text) for key, text in texts.items() if key in readers}
    return QueueSettings(**values)


def _parse_ms_as_seconds(text: str) -> float:
    return int(text) / 1000


def _is_true(text: str) -> bool:
    return text == "true"


def _encode_settings(**values: Any) -> tuple[dict[str, str], list[str]]:
    """Return the settings to set, as strings, and the names of those to reset."""
    config, unset = {}, []
    for key, value in values.items():
        if value is None:
            unset.append(key)
        elif value is not ...:
            config[key] = _encode_setting(key, value)
    return config, unset


def _encode_setting(key: str, value: Any) -> str:
    """Convert a setting to a string. Brokers check its bounds. Raises InvalidConfig."""
    if key == "retries":
        if type(value) is int:
            value = waits_of(value)
        if isinstance(value, str) or not isinstance(value, Sequence):
            raise InvalidConfig(key=key, reason=f"{value!r} is not a list of seconds")
        return ",".join(_encode_as_ms(key, delay) for delay in value)
    if key in ("lease", "ttl"):
        return _encode_as_ms(key, value)
    if key == "dead_letter":
        if not isinstance(value, bool):
            raise InvalidConfig(key=key, reason=f"{value!r} is neither True nor False")
        return str(value).lower()
    if key in ("order", "fair", "webhook", "webhook_secret"):
        return str(value)
    if not is_number(value) or (key == "depth" and value != int(value)):
        raise InvalidConfig(key=key, reason=f"{value!r} is not a valid number for this setting")
    return str(int(value)) if key == "depth" else repr(float(value))


def _encode_as_ms(key: str, duration: Duration) -> str:
    seconds = in_seconds(duration)
    if not is_number(seconds) or seconds < 0:
        raise InvalidConfig(key=key, reason=f"{seconds!r} is not a number of seconds")
    return str(round(1000 * seconds))
