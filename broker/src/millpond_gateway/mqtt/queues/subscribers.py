"""Tracks clients' subscriptions to queues, until all their messages are settled or released.

It also shares one `Source` among the subscriptions of the same queue and group, and runs the subscriptions to
reports. `work_queues` is the only caller.

A worker's group is the name after `$share/`, or else the subscription's user property `consumer-group`, or
else its client id up to the first `-`. A client id names no group if it is empty, a UUID, or made up by a
library (`mqttjs_1f2e3d4c`, `mosq-…`). Workers with such ids share the group `mqtt`, unless the queue already
has a group named after that id. These groups, whose names nobody chose, must not fill a queue: while one has
no workers and the queue has another group, its backlog does not count towards `depth`.

Each group runs every job, and ids such as `payer1` and `payer2` are rarely meant that way. So a client id
can create only a queue's first group.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from millpond.errors import LeaseLost, MillpondError, UnknownTopic
from millpond_gateway.mqtt.packets import Properties, ReasonCode, Subscription
from millpond_gateway.mqtt.queue_port import Answer, Client, Unavailable
from millpond_gateway.mqtt.queues.answers import answer_of, invalid_request_answer
from millpond_gateway.mqtt.queues.catalog import Catalog
from millpond_gateway.mqtt.queues.making import Order, QueueAdmin
from millpond_gateway.mqtt.queues.messages import BadProperty, parse_seconds
from millpond_gateway.mqtt.queues.names import (
    DEFAULT_GROUP,
    Address,
    BadName,
    Verb,
    default_group_of,
    is_made_up,
    is_unnamed,
    parse_address,
    topic_of,
)
from millpond_gateway.mqtt.queues.reports import Report, ReportSubscription
from millpond_gateway.mqtt.queues.source import Source, SourceKey, Start
from millpond_gateway.mqtt.queues.subscriber import Subscriber, SubscriptionOptions
from millpond_gateway.shared.cluster import Cluster

CREDIT: Final = 20
"""How many unsettled messages a client without a Receive Maximum may hold. Most MQTT libraries take this many
messages at once.
"""
CREDIT_MAX: Final = 10_000
RETURN_SECONDS: Final = 5.0
"""How long a disconnected client has to return and settle, before its messages are redelivered."""
POLL_SECONDS: Final = 1.0
"""How often the time limits of held and reserved messages are checked."""

_log: Final = logging.getLogger("millpond")


class Subscribers:
    """The subscriptions of a session pool's clients to queues and reports. `start` runs a background task."""

    def __init__(
        self, cluster: Cluster, catalog: Catalog, maker: QueueAdmin, start: Start, *, creates: bool
    ) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._maker = maker
        self._start = start
        self._creates = creates
        self._is_closing = False
        self._sources: dict[SourceKey, Source] = {}
        self._found: dict[str, dict[Subscriber, None]] = {}
        """The subscriptions by client id, which stays the same when a client reconnects."""
        self._listening: dict[Client, dict[str, asyncio.Task[None]]] = {}
        """For each client, the tasks that send it reports, by topic filter."""
        self._reports: WeakValueDictionary[tuple[str, Verb], Report] = WeakValueDictionary()
        self._joining: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By topic, so that of two workers that start together, the second sees the group of the first."""

    # --- subscribing ----------------------------------------------------------------------------------

    async def add(self, client: Client, subscription: Subscription, properties: Properties) -> Answer:
        """Add a subscription. Raises BadName, BadProperty, and the errors of the cluster."""
        address = parse_address(subscription.filter)
        if address.verb in (Verb.STATS, Verb.CONFIG):
            return self._subscribe_to_report(client, subscription, address, properties)
        if address.verb is not Verb.MESSAGES:
            raise BadName(f"{subscription.filter} is for publishing")
        owner = await self._catalog.owner_of_dead_letters(address.mqtt_topic)
        topic = owner or topic_of(address.queue)
        is_dead = address.is_dead or owner is not None
        terms = _subscription_options_of(client, subscription, address, properties)
        if (settings := await self._catalog.settings_of(topic)) is not None and settings.batch:
            terms = terms._replace(credit=min(settings.batch, client.receive_max or CREDIT_MAX))
        is_named_by_id = not terms.group
        if is_named_by_id:
            terms = terms._replace(group=await self._default_group(client, topic, is_dead=is_dead))
        # Dead letters are read by a group with another name. Under the name of a group that works on the
        # queue, the worker would get only the dead letters that are to be tried again.
        group = f"{terms.group}.dlq" if is_dead else terms.group
        place = SourceKey(topic, group, is_dead)
        if is_named_by_id and place not in self._sources and (others := await self._rival_groups(place)):
            text = (
                f"the queue already has the group {min(others)}, so the new group {group} would run every job"
                f" again; name the group by subscribing to $share/GROUP/{address.mqtt_topic}"
            )
            _log.warning("the subscription of MQTT client %r is rejected: %s", client.id, text)
            return invalid_request_answer(text)
        granted = Answer(ReasonCode(terms.qos))
        before = self._find_active_subscriber(client, subscription.filter)
        if before is not None and before.source.place == place:
            before.terms = terms
            return granted
        if before is not None:
            before.stop()
        source = self._sources.get(place)
        if source is None:
            source = Source(self._cluster, place, self._ensure_queue_and_group, self._start)
            self._sources[place] = source
        source.users += 1
        subscriber = Subscriber(client, terms, source, self._remove_subscriber)
        self._found.setdefault(client.id, {})[subscriber] = None
        try:
            await source.open()
        except BaseException:  # of any kind, also a cancellation; re-raised
            subscriber.stop()
            raise
        if source.users == 1:
            self._start(self._maker.disregard_abandoned_groups(topic), "mqtt-abandoned")
        if not subscriber.is_paused:  # the client is still there
            subscriber.task = self._start(self._run_subscriber(subscriber), "mqtt-deliver")
        return granted

    async def _default_group(self, client: Client, topic: str, *, is_dead: bool) -> str:
        """Return the group for a subscription that names none, from the client's id."""
        group = default_group_of(client.id)
        if group == DEFAULT_GROUP or not is_made_up(client.id):
            return group
        return await self._maker.group_for_unnamed(topic, group, is_dead=is_dead)

    async def _rival_groups(self, place: SourceKey) -> set[str]:
        """Return the queue's other groups, unless this group exists. A queue's first group is created."""
        admin = (await self._cluster.client()).admin
        topic = f"{place.topic}.dlq" if place.is_dead else place.topic

        async def groups() -> set[str]:
            listed = set()
            with suppress(UnknownTopic):
                listed = {each.group for each in await admin.list_queues(topic)}
            # Some groups exist only once their first worker has polled.
            return listed | {
                each.group for each in self._sources if each._replace(group=place.group) == place
            }

        async with self._joining.setdefault(topic, asyncio.Lock()):
            if existing := await groups():
                return set() if place.group in existing else existing
            await self._ensure_queue_and_group(place)
            if others := await groups() - {place.group}:  # another gateway has created one meanwhile
                with suppress(MillpondError):
                    await admin.delete_queue(topic, place.group)
            return others

    async def _close_source(self, source: Source) -> None:
        await source.close()
        if is_unnamed(source.place.group) and not self._is_closing:
            await self._maker.disregard_abandoned_groups(source.place.topic)

    async def _run_subscriber(self, subscriber: Subscriber) -> None:
        try:
            await subscriber.run()
        except MillpondError as error:
            # No more messages will come, perhaps because the client has lost its rights.
            try:
                answer = answer_of(error)
            except Unavailable as told:
                answer = Answer(ReasonCode.SERVER_BUSY, str(told))
            subscriber.client.end(answer)

    async def _ensure_queue_and_group(self, place: SourceKey) -> Order:
        """Create the queue and the group if necessary, and return the group's order."""
        try:
            return await self._ensure_group(place)
        except UnknownTopic:
            if not self._creates:
                raise
        await self._maker.create_on_first_use(place.topic)
        return await self._ensure_group(place)

    async def _ensure_group(self, place: SourceKey) -> Order:
        if not place.is_dead:
            return await self._maker.ensure_group(place.topic, place.group)
        client = await self._cluster.client()
        await client.admin.list_queues(place.topic)  # raises if there is no such topic
        return "none"

    def _subscribe_to_report(
        self, client: Client, subscription: Subscription, address: Address, properties: Properties
    ) -> Answer:
        key = address.queue, address.verb
        report = self._reports.get(key)
        if report is None:
            report = self._reports[key] = Report(self._cluster, self._catalog, *key)
        listener = ReportSubscription(
            client, subscription.filter, report, address.verb is Verb.STATS, properties.subscription_ids
        )
        tasks = self._listening.setdefault(client, {})
        if subscription.filter in tasks:
            tasks[subscription.filter].cancel()
        tasks[subscription.filter] = self._start(listener.run(), "mqtt-report")
        return Answer(ReasonCode.SUCCESS)

    # --- settling -------------------------------------------------------------------------------------

    async def settle(
        self,
        client: Client,
        address: Address,
        message_id: str,
        *,
        group: str | None,
        delay: float | None,
        reason: str,
    ) -> bool:
        """Settle a message that a client holds, perhaps from an earlier connection. Returns False if the
        client does not hold it.
        """
        for subscriber in list(self._found.get(client.id, ())):
            is_meant = subscriber.terms.topic == address.mqtt_topic and group in (
                None,
                subscriber.terms.group,
            )
            with suppress(LeaseLost):
                if is_meant and await subscriber.settle_by_id(message_id, address.verb, delay, reason):
                    return True
        return False

    async def enforce_time_limits(self) -> None:
        """Take back the messages that clients do not settle or take in time, until cancelled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = asyncio.get_running_loop().time()
            waiting = {each.source for each in self._all_subscribers() if each.silent_seconds(now) >= 1}
            await asyncio.gather(*(source.read_lease(now) for source in waiting))
            for subscriber in self._all_subscribers():
                subscriber.nack_overdue(now)
            for source in self._sources.values():
                source.end_long_waits(now)

    # --- ending ---------------------------------------------------------------------------------------

    def remove(self, client: Client, topic_filter: str) -> bool:
        """End a subscription, and return whether there was one. The client may still settle what it holds."""
        tasks = self._listening.get(client, {})
        if topic_filter in tasks:
            tasks.pop(topic_filter).cancel()
            return True
        subscriber = self._find_active_subscriber(client, topic_filter)
        if subscriber is None:
            return False
        subscriber.stop()
        return True

    def on_disconnect(self, client: Client, *, is_clean: bool) -> None:
        """Handle the end of a client's connection. After a DISCONNECT, its messages are released at once.
        Otherwise the client has RETURN_SECONDS to return and settle them.
        """
        for task in self._listening.pop(client, {}).values():
            task.cancel()
        loop = asyncio.get_running_loop()
        for subscriber in list(self._found.get(client.id, ())):
            if subscriber.client is not client or subscriber.return_timer is not None:
                continue
            subscriber.pause()
            if is_clean:
                _release_and_stop(subscriber, has_failed=False)
            else:
                subscriber.return_timer = loop.call_later(RETURN_SECONDS, _release_and_stop, subscriber)

    async def close(self) -> None:
        """End all subscriptions, and release their messages."""
        self._is_closing = True
        for tasks in self._listening.values():
            for task in tasks.values():
                task.cancel()
        for subscriber in self._all_subscribers():
            _release_and_stop(subscriber, has_failed=False)

    def _remove_subscriber(self, subscriber: Subscriber) -> None:
        key = subscriber.client.id
        found = self._found.get(key, {})
        if subscriber not in found:
            return
        del found[subscriber]
        if not found:
            del self._found[key]
        if subscriber.return_timer is not None:
            subscriber.return_timer.cancel()
        source = subscriber.source
        source.users -= 1
        if not source.users:
            del self._sources[source.place]
            self._start(self._close_source(source), "mqtt-source-close")

    def _all_subscribers(self) -> list[Subscriber]:
        return [subscriber for found in self._found.values() for subscriber in found]

    def _find_active_subscriber(self, client: Client, topic_filter: str) -> Subscriber | None:
        for subscriber in self._found.get(client.id, ()):
            is_this = subscriber.client is client and subscriber.terms.filter == topic_filter
            if is_this and not subscriber.is_paused:
                return subscriber
        return None


def _release_and_stop(subscriber: Subscriber, *, has_failed: bool = True) -> None:
    subscriber.release_held(f"client {subscriber.client.id} was lost" if has_failed else None)
    subscriber.stop()


def _subscription_options_of(
    client: Client, subscription: Subscription, address: Address, properties: Properties
) -> SubscriptionOptions:
    """Return the options of a subscription to a queue. Raises BadProperty for invalid user properties."""
    settle = properties.user_property("settle")
    if settle not in (None, "ack", "puback"):
        raise BadProperty(f"settle must be ack or puback, not {settle!r}")
    by_puback = not client.is_v5 or settle == "puback"
    if by_puback and subscription.qos == 0:
        raise BadProperty("packets with QoS 0 are not acknowledged, so they would never be settled")
    limit = properties.user_property("time-limit")
    limit_s = None if limit is None else parse_seconds("time-limit", limit)
    if limit_s == 0:
        raise BadProperty("time-limit is 0")
    return SubscriptionOptions(
        filter=subscription.filter,
        queue=address.queue,
        group=address.group or properties.user_property("consumer-group") or "",
        topic=address.mqtt_topic,
        qos=subscription.qos,
        settles_by_puback=by_puback,
        credit=min(client.receive_max or CREDIT, CREDIT_MAX),
        limit_s=limit_s,
        subscription_ids=properties.subscription_ids,
    )
