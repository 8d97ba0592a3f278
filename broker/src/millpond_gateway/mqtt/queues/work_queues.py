"""Serves `$queue/…` and `$admin/…`, as the `Queues` interface of `mqtt/queue_port.py`.

It parses each request, passes it to `storing`, `subscribers` or `making`, and turns errors into answers. Each
session pool has one `WorkQueues`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from millpond.errors import MillpondError, QueueFull, UnknownTopic
from millpond_gateway.mqtt.packets import Properties, Publish, ReasonCode, Subscription
from millpond_gateway.mqtt.queue_port import SUCCESS, Answer, Client, Unavailable
from millpond_gateway.mqtt.queues.answers import answer_for_unstored_job, answer_of, invalid_request_answer
from millpond_gateway.mqtt.queues.catalog import Catalog
from millpond_gateway.mqtt.queues.making import QueueAdmin
from millpond_gateway.mqtt.queues.messages import (
    DELAY,
    GROUP_ID,
    MESSAGE_ID,
    BadProperty,
    JobOptions,
    job_options_of,
    parse_seconds,
)
from millpond_gateway.mqtt.queues.names import (
    ADMIN,
    Address,
    BadName,
    Verb,
    is_queue_address,
    parse_address,
    parse_queue_name,
    topic_of,
)
from millpond_gateway.mqtt.queues.nested import flattened
from millpond_gateway.mqtt.queues.settings import DEFAULTS, parse_changes
from millpond_gateway.mqtt.queues.storing import QueueWriter
from millpond_gateway.mqtt.queues.subscribers import CREDIT_MAX, Subscribers
from millpond_gateway.shared.cluster import Cluster

SETTLE_SECONDS: Final = 30.0
"""How long an outcome may take to become durable, before the client has to send it again."""
ABANDONED_CHECK_SECONDS: Final = 5.0
"""How often a full queue is checked for abandoned groups."""

_log: Final = logging.getLogger("millpond")


class WorkQueues:
    """Serves `$queue/…` and `$admin/…` for the clients of one credential. Enter it with `async with`.

    creates: whether a queue is made when it is first used.
    """

    def __init__(self, cluster: Cluster, *, creates: bool = True) -> None:
        self._tasks = asyncio.TaskGroup()
        self._catalog = Catalog(cluster)
        self._maker = QueueAdmin(cluster, self._catalog)
        self._subscribers = Subscribers(
            cluster, self._catalog, self._maker, self._start_task, creates=creates
        )
        self._storing = QueueWriter(cluster, self._catalog, self._maker, self._start_task, creates=creates)
        self._checked_at: dict[str, float] = {}
        """By topic, when a full queue was last checked for abandoned groups."""
        self._running: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        self._running = [
            self._start_task(self._catalog.run(), "mqtt-queues"),
            self._start_task(self._maker.upgrade_defaults(), "mqtt-upgrade"),
            self._start_task(self._maker.limit_retentions(), "mqtt-retention"),
            self._start_task(self._subscribers.enforce_time_limits(), "mqtt-subscribers"),
        ]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for task in self._running:
            task.cancel()
        await self._subscribers.close()
        await self._catalog.close()
        await self._tasks.__aexit__(kind, error, trace)

    def _start_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._tasks.create_task(_run_and_log_errors(work, name), name=name)
        task.add_done_callback(lambda _task: work.close())  # the task may have been cancelled before it began
        return task

    # --- the port -------------------------------------------------------------------------------------

    @property
    def is_binding(self) -> bool:
        return self._catalog.is_binding

    def owns(self, topic: str) -> bool:
        return is_queue_address(topic)

    def rights_for_settings(self, topic: str, payload: bytes) -> list[tuple[str, str]]:
        if not topic.startswith(ADMIN):
            return []
        try:
            changes = flattened(parse_changes(payload), DEFAULTS)
            queue = parse_address(topic).queue or parse_queue_name(str(changes.get("name")))
        except ValueError:  # `publish` refuses it with the reason
            return []
        binds = changes.get("binds")
        letters = changes.get("dead_letter_topic")
        rights = [("read", str(each)) for each in binds] if isinstance(binds, list) else []
        if letters not in (None, Address(Verb.MESSAGES, queue, is_dead=True).mqtt_topic):
            rights.append(("write", str(letters)))
        return rights

    def start_job(self, client: Client, publish: Publish) -> Awaitable[Answer] | None:
        try:
            address = parse_address(publish.topic)
            if address.verb is not Verb.MESSAGES or address.is_dead or address.group is not None:
                return None
            topic, wanted = topic_of(address.queue), job_options_of(publish.properties)
        except ValueError:  # `publish` refuses it with the reason
            return None
        return None if wanted.delay else self._store_job(client, topic, publish, wanted)

    async def publish(self, client: Client, publish: Publish) -> Answer:
        try:
            address = parse_address(publish.topic)
            if address.group is not None:
                raise BadName("messages cannot be published to a shared subscription")
            if address.verb is Verb.MESSAGES:
                if address.is_dead:
                    raise BadName("only workers can make dead letters")
                topic, wanted = topic_of(address.queue), job_options_of(publish.properties)
                return await self._store_job(client, topic, publish, wanted)
            if address.verb in (Verb.CREATE, Verb.CONFIG):
                return await self._handle_admin_request(address, publish)
            if address.verb is Verb.STATS:
                raise BadName("statistics are for subscribers")
            return await self._handle_settlement(client, address, publish)
        except BadName as error:
            return Answer(ReasonCode.TOPIC_NAME_INVALID, str(error))
        except MillpondError as error:
            return answer_of(error)
        except ValueError as error:
            return invalid_request_answer(str(error))

    async def subscribe(self, client: Client, subscription: Subscription, properties: Properties) -> Answer:
        try:
            return await self._subscribers.add(client, subscription, properties)
        except BadName as error:
            return Answer(ReasonCode.TOPIC_FILTER_INVALID, str(error))
        except BadProperty as error:
            return invalid_request_answer(str(error))
        except UnknownTopic as error:
            return Answer(ReasonCode.TOPIC_FILTER_INVALID, str(error))
        except MillpondError as error:
            return answer_of(error)

    async def unsubscribe(self, client: Client, topic_filter: str) -> Answer:
        was_there = self._subscribers.remove(client, topic_filter)
        return Answer(ReasonCode.SUCCESS if was_there else ReasonCode.NO_SUBSCRIPTION_EXISTED)

    async def disconnected(self, client: Client, *, is_clean: bool) -> None:
        self._subscribers.on_disconnect(client, is_clean=is_clean)

    async def copy_to_queues(self, client: Client, publish: Publish) -> None:
        if self._storing.reserve_memory(publish):
            try:
                await self._storing.copy_to_queues(publish)
            finally:
                self._storing.free_memory(publish)

    # --- what clients publish -------------------------------------------------------------------------

    def _store_job(
        self, client: Client, topic: str, publish: Publish, wanted: JobOptions
    ) -> Awaitable[Answer]:
        has_room = self._storing.reserve_memory(publish)
        stored = self._storing.store(topic, publish, wanted) if has_room else None
        return self._answer_job(client, topic, publish, stored)

    async def _answer_job(
        self, client: Client, topic: str, publish: Publish, stored: Awaitable[None] | None
    ) -> Answer:
        if stored is None:  # the job has QoS 0, and was dropped for lack of memory
            return SUCCESS
        try:
            await stored
        except BadName as error:
            return Answer(ReasonCode.TOPIC_NAME_INVALID, str(error))
        except MillpondError as error:
            if isinstance(error, QueueFull):
                self._look_for_abandoned_groups(topic)
            return answer_for_unstored_job(error, is_v5=client.is_v5)
        except ValueError as error:
            return invalid_request_answer(str(error))
        finally:
            self._storing.free_memory(publish)
        return SUCCESS

    def _look_for_abandoned_groups(self, topic: str) -> None:
        """Check in the background whether a queue is full only because of an abandoned group. A gateway that
        was killed cannot remove the limit of its unnamed groups itself. Each queue is checked at most once in
        ABANDONED_CHECK_SECONDS.
        """
        now = asyncio.get_running_loop().time()
        self._checked_at = {
            name: at for name, at in self._checked_at.items() if now - at < ABANDONED_CHECK_SECONDS
        }
        if topic not in self._checked_at:
            self._checked_at[topic] = now
            self._start_task(self._maker.disregard_abandoned_groups(topic), "mqtt-abandoned")

    async def _handle_settlement(self, client: Client, address: Address, publish: Publish) -> Answer:
        """Ack, nack or reject the jobs whose ids a message names, and answer once the
        outcomes are durable.
        """
        properties = publish.properties
        ids = list(dict.fromkeys(value for name, value in properties.user_properties if name == MESSAGE_ID))
        if not ids:
            return invalid_request_answer(
                f"the user property {MESSAGE_ID} is missing; copy it from the delivery"
            )
        if len(ids) > CREDIT_MAX:
            return invalid_request_answer(f"one message settles up to {CREDIT_MAX} jobs")
        delay = properties.user_property(DELAY)
        settle = partial(
            self._subscribers.settle,
            client,
            address,
            group=properties.user_property(GROUP_ID),
            delay=None if delay is None else parse_seconds(DELAY, delay),
            reason=properties.user_property("reason") or "",
        )
        try:
            async with asyncio.timeout(SETTLE_SECONDS):
                done = [await settle(ids[0])] if len(ids) == 1 else await asyncio.gather(*map(settle, ids))
        except TimeoutError:
            raise Unavailable("the outcome is not durable yet") from None
        lost = [message_id for message_id, is_done in zip(ids, done, strict=True) if not is_done]
        if not lost:
            return Answer()
        more = f" ({len(lost)} of the {len(ids)} jobs; the others are settled)" if len(ids) > 1 else ""
        return invalid_request_answer(
            f"{', '.join(lost)[:1000]} is no longer held by this client: it was settled or given to another"
            + more
        )

    async def _handle_admin_request(self, address: Address, publish: Publish) -> Answer:
        try:
            if address.verb is Verb.CREATE:
                await self._maker.create(publish.payload)
            else:
                changes = parse_changes(publish.payload)
                await self._maker.configure(topic_of(address.queue), changes)
        except BadName:
            raise
        except ValueError as error:
            return Answer(ReasonCode.PAYLOAD_FORMAT_INVALID, str(error))
        return Answer()


async def _run_and_log_errors(work: Coroutine[Any, Any, None], name: str) -> None:
    """Run a coroutine and log its error, so that a failure does not cancel other tasks."""
    try:
        await work
    except MillpondError as error:
        _log.warning("%s has ended: %s", name, error)
    except Exception:  # a bug of ours in one client's request must not affect the others
        _log.exception("%s has ended", name)
