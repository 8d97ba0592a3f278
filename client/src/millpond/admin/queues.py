"""The `client.admin` methods that list work queues and change their settings.

The methods for a queue's messages and workers are in `queue_contents`.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Unpack

from millpond._core.admin.queue_settings import Order as Order  # noqa: PLC0414 - as above
from millpond._core.admin.queue_settings import QueueChanges as QueueChanges  # noqa: PLC0414 - as above
from millpond._core.admin.queue_settings import QueueSettings as QueueSettings  # noqa: PLC0414 - as above
from millpond._core.admin.queue_settings import encode_settings, parse_settings
from millpond._core.queue_messages import checked_keys
from millpond._transport.admin import queues as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.companions import DEAD_LETTERS, PRIORITIES
from millpond.wire.durations import Backoff as Backoff  # noqa: PLC0414 - programs import it from here
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_group_name


@dataclass(frozen=True, kw_only=True)
class QueueListing:
    """A work queue and its settings. A queue is a group of workers on a topic."""

    topic: str
    group: str
    settings: QueueSettings

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return {"topic": self.topic, "group": self.group, **self.settings.as_dict()}


def new_webhook_secret() -> str:
    """Generate a secret for `alter_queue(webhook_secret=…)`.

    Keep a copy: the webhook's receiver needs it too, and brokers never reveal it.
    """
    return f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"


class QueueAdmin:
    """Methods to list, configure and pause work queues.

    Every method takes a `timeout` in seconds.
    """

    _connection: Connection

    async def list_queues(
        self, topic: str | None = None, *, timeout: Duration | None = None
    ) -> list[QueueListing]:
        """List work queues, sorted by topic and group.

        A queue exists once its first worker has connected, or `alter_queue` has created it.

        Args:
            topic: List only this topic's queues. `None` lists those of all topics.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        deadline = self._connection.deadline(timeout)
        if topic is not None:
            await self._connection.topic(topic, deadline)
        found = await calls.list_queues(self._connection, deadline)
        known = {(queue.topic, queue.group) for queue in found.queues}
        return [
            _to_listing(queue)
            for queue in found.queues
            # A redrive also registers the group on the dead-letter topic. That is not a queue of its own.
            if topic in (None, queue.topic) and (_main_topic_of(queue.topic), queue.group) not in known
        ]

    async def alter_queue(
        self,
        topic: str,
        group: str,
        *,
        fallbacks: QueueChanges | None = None,
        timeout: Duration | None = None,
        **settings: Unpack[QueueChanges],
    ) -> QueueListing:
        """Change a work queue's settings.

        Omitted settings are unchanged, and `None` restores a setting's default. The change applies to every
        message that brokers deliver after the call returns, so the client must be able to reach every running
        broker.

        If the queue does not exist, it is created, so you can configure it before its first worker connects.
        `QueueSettings` has the defaults and the edge cases of each setting.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            fallbacks: Lower-priority settings, such as a library's own defaults. A fallback is ignored if the
                queue already has a value other than the built-in default, or if `set_queue_defaults` has set
                one for its topic.
            timeout: Seconds to wait. `None` uses the client's timeout.
            retries: Seconds before each retry, as a list or a `Backoff`. An integer, such as 3, uses that
                many of the default delays.
            give_up_after: Seconds from a message's first delivery after which its next failure is final.
            rate: The rate limit for the whole group, in messages per second.
            lease: Seconds that a worker can be unresponsive before its messages are redelivered.
            ttl: Seconds after which a message expires and is settled without being delivered.
            depth: The number of unsettled messages at which sends to the topic raise `QueueFull`.
            depth_per_key: The same limit for each key. Requires `order="key"`.
            dead_letter: Whether to keep permanently failed messages as dead letters, or drop them.
            order: `"key"` processes messages in order per key, `"strict"` per partition, and `"none"` in any
                order.
            on_dead: In an ordered queue, `"skip"` continues with a key's next message after a permanent
                failure, and `"pause"` holds the key until you retry or skip the failed message.
            fair: Share workers fairly by `"key"` or by `"header:NAME"`. With `order`, both must be `"key"`.
            filter: An expression that selects the messages that the queue receives, such as
                `"header:type = order"`.
            webhook: A URL to notify when a message fails permanently. Requires `webhook_secret`.
            webhook_secret: The secret with which the webhook's receiver verifies the sender.
                `new_webhook_secret` generates one.

        Returns:
            The queue with its updated settings.

        Raises:
            UnknownTopic: The topic does not exist.
            InvalidConfig: A setting is invalid. The error names it.
            InvalidRequest: `group` is the name of a consumer group.
            OperationTimeout: The change was not confirmed in time. Repeat the call.
        """
        check_group_name(group)
        config, unset = encode_settings(settings)
        others = {
            key: text
            for key, text in encode_settings(fallbacks or {})[0].items()
            if key not in (*config, *unset)
        }
        deadline = self._connection.deadline(timeout)
        changed = await calls.alter_queue(
            self._connection,
            topic,
            group,
            deadline,
            config=config | others,
            unset=unset,
            may_create=True,
            fallbacks=[*others],
        )
        return _to_listing(changed)

    async def queue_defaults(self, *, timeout: Duration | None = None) -> dict[str, QueueSettings]:
        """Return the default settings for new queues, keyed by topic name pattern."""
        found = await calls.list_queues(self._connection, self._connection.deadline(timeout))
        return {pattern: parse_settings(texts) for pattern, texts in found.defaults.items()}

    async def set_queue_defaults(
        self,
        pattern: str,
        *,
        timeout: Duration | None = None,
        **settings: Unpack[QueueChanges],
    ) -> None:
        """Set the default settings for new queues on topics that match a pattern.

        The call replaces all earlier defaults for the pattern. With no settings, it removes the pattern.
        Existing queues are unchanged.

        Args:
            pattern: A topic name pattern, in which `*` matches any text. If several patterns match a topic,
                the longest wins.
            timeout: Seconds to wait. `None` uses the client's timeout.
            retries: Seconds before each retry, as a list or a `Backoff`. An integer, such as 3, uses that
                many of the default delays.
            give_up_after: Seconds from a message's first delivery after which its next failure is final.
            rate: The rate limit for the whole group, in messages per second.
            lease: Seconds that a worker can be unresponsive before its messages are redelivered.
            ttl: Seconds after which a message expires and is settled without being delivered.
            depth: The number of unsettled messages at which sends to the topic raise `QueueFull`.
            depth_per_key: The same limit for each key. Requires `order="key"`.
            dead_letter: Whether to keep permanently failed messages as dead letters, or drop them.
            order: `"key"` processes messages in order per key, `"strict"` per partition, and `"none"` in any
                order.
            on_dead: In an ordered queue, `"skip"` continues with a key's next message after a permanent
                failure, and `"pause"` holds the key until you retry or skip the failed message.
            fair: Share workers fairly by `"key"` or by `"header:NAME"`. With `order`, both must be `"key"`.
            filter: An expression that selects the messages that the queue receives, such as
                `"header:type = order"`.
            webhook: A URL to notify when a message fails permanently. Requires `webhook_secret`.
            webhook_secret: The secret with which the webhook's receiver verifies the sender.
                `new_webhook_secret` generates one.

        Raises:
            InvalidConfig: A setting is invalid. The error names it.
        """
        config, _ = encode_settings(settings)
        await calls.set_defaults(self._connection, pattern, config, self._connection.deadline(timeout))

    async def pause_queue(
        self, topic: str, group: str, *, keys: Iterable[bytes] | None = None, timeout: Duration | None = None
    ) -> None:
        """Stop delivering a queue's messages, or those of some keys, until `resume_queue` is called.

        Once the call returns, no broker delivers another such message. Workers finish the messages that they
        already hold.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            keys: Pause only these keys, which need not have messages yet. An empty list pauses nothing. The
                queue's own `order` must be `"key"`, and cannot change while keys are paused. A queue can
                have 250,000 paused keys of up to 1,024 bytes each. If a call with thousands of keys fails,
                some of them may be paused.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidRequest: The queue is not ordered by key, or the keys exceed a limit.
            OperationTimeout: The change was not confirmed in time. Repeat the call.
        """
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        if (keys := checked_keys(keys)) is None:
            await calls.alter_queue(self._connection, topic, group, deadline, config={"paused": "true"})
            return
        await calls.change_paused_keys(self._connection, topic, group, sorted(keys), deadline, pause=True)

    async def resume_queue(
        self, topic: str, group: str, *, keys: Iterable[bytes] | None = None, timeout: Duration | None = None
    ) -> None:
        """Resume delivering the messages of a paused queue, or of some paused keys.

        The two kinds of pause are independent: resuming the queue leaves its keys paused, and the reverse.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            keys: Resume only these keys. An empty list resumes nothing. A key that a failed message holds
                with `on_dead="pause"` still waits for `retry_now` or `skip_message`.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            OperationTimeout: The change was not confirmed in time. Repeat the call.
        """
        check_group_name(group)
        deadline = self._connection.deadline(timeout)
        if (keys := checked_keys(keys)) is None:
            await calls.alter_queue(self._connection, topic, group, deadline, config={"paused": "false"})
            return
        await calls.change_paused_keys(self._connection, topic, group, sorted(keys), deadline, pause=False)

    async def paused_keys(
        self,
        topic: str,
        group: str,
        *,
        keys: Iterable[bytes] | None = None,
        after: bytes | None = None,
        limit: int = 1000,
        timeout: Duration | None = None,
    ) -> list[bytes]:
        """List the keys that `pause_queue` has paused, in byte order.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            keys: Check only these keys, and return those that are paused.
            after: Continue after this key, usually the last one of the previous page.
            limit: The maximum number of keys to return.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
        """
        check_group_name(group)
        if limit < 1:
            raise InvalidConfig(key="limit", reason="must be at least 1")
        deadline = self._connection.deadline(timeout)
        return await calls.list_paused_keys(
            self._connection, topic, group, deadline, among=checked_keys(keys), after=after, limit=limit
        )


def _main_topic_of(topic: str) -> str:
    """Return the queue's main topic for a dead-letter topic, and "" for any other topic."""
    name = topic.removesuffix(DEAD_LETTERS)
    if name == topic:
        return ""
    main, _, priority = name.rpartition(".")
    return main if priority in PRIORITIES else name


def _to_listing(queue: calls.QueueTexts) -> QueueListing:
    return QueueListing(
        topic=queue.topic, group=queue.group, settings=parse_settings(queue.settings, queue.paused_keys)
    )
