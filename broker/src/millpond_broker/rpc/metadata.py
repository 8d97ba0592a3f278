"""The gRPC handlers of MetadataService: describing and watching the cluster's metadata.

A watch gets the whole image first, and then the topics that have changed. It ends when this broker has lost
contact with the controller, so that the client asks a broker that knows more. `rpc/server.py` registers the
service, with the method `Tunnel` of `rpc/tunnel.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final, NamedTuple

import grpc

from millpond._streams.notices import ALIVE, SIGNS_KEY
from millpond._streams.pieces import Pieces
from millpond.v1 import metadata_pb2
from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond_broker.access.authorizer import Caller, EncodedImage
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.cluster.readiness import CURRENT_SECONDS_MAX
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.core.cluster.internal_topics import topic_id_of
from millpond_broker.core.metadata.apply import MetadataImage, TopicImage
from millpond_broker.core.metadata.topic_changes import changed_topics
from millpond_broker.metadata.feed import Feed
from millpond_broker.rpc.calls import Context, parse, refuse, unary
from millpond_broker.rpc.convert import cluster_metadata, truncate_text
from millpond_broker.rpc.gate import (
    check_visible,
    gate,
    is_administrator,
    meter,
    prefix_of_caller,
    sees_cluster,
    shown,
    visible_metadata,
)
from millpond_broker.rpc.turnstile import Turnstile
from millpond_broker.ticks import seconds_to_tick

IDLE_SECONDS: Final = 1.0
"""How often an empty update is sent on a watch without changes, unless the client asks for fewer. Its absence
shows that a broker hangs, long before the connection is closed."""

IDLE_SECONDS_MAX: Final = 10.0
"""The longest interval between empty updates for which a client may ask."""

TURNS: Final = 4
"""Watches are split into this many groups for empty updates, so that not all write at the same moment."""

POLL_SECONDS: Final = IDLE_SECONDS / TURNS
"""How often it is checked whether this broker is still in contact with the controller."""

LOST_SECONDS: Final = 0.5
"""How long a watch continues after this broker has lost its lease. The broker may be separated from the
others, and the client would not learn about new leaders. Another broker may know more."""

NEVER_SECONDS: Final = 3.0
"""How long a watch continues if this broker has had no lease since it began. Possibly no broker has one, and
each new watch costs a whole image.
"""

RESERVED_WATCHES: Final = {"millpond-gateway": 50, "millpond-cli": 100}
"""By how many streams the watches of the console and the command line may exceed `limits.streams_max`, by
client ID. A watch is the only stream that they need to show a cluster's status. The gateway also connects for
its Kafka, MQTT and HTTP clients, so it cannot take the whole reserve.
"""


class ControllerContact:
    """Decides when a metadata watch must end because its broker has lost contact with the controller."""

    def __init__(self) -> None:
        self._had_contact = False
        self._lost_at: float | None = None

    def is_lost(self, now: float, *, is_in_touch: bool) -> bool:
        """Whether the watch should end at this monotonic time."""
        if is_in_touch:
            self._had_contact = True
            self._lost_at = None
            return False
        if self._lost_at is None:
            self._lost_at = now
        seconds_max = LOST_SECONDS if self._had_contact else NEVER_SECONDS
        return now - self._lost_at >= seconds_max


class _Watches:
    """Wakes the watches of a broker when it is time for an empty update, or to check whether to go on. They
    share one timer: a timer for each would cost more than the updates.
    """

    def __init__(self, is_in_touch: Callable[[], bool]) -> None:
        self._is_in_touch = is_in_touch
        self._turns: dict[asyncio.Event, int] = {}
        """The event that wakes each watch, with the one of the TURNS in which that happens."""
        self._opened = 0
        self._turn = 0
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def open(self, feed: Feed) -> Iterator[asyncio.Event]:
        """Register a watch until the block ends. Yield the event that wakes it, also when the feed
        changes.
        """
        wake = asyncio.Event()
        self._opened += 1
        self._turns[wake] = self._opened % TURNS
        feed.wakes[wake] = None
        if self._timer is None:
            self._set_timer()
        try:
            yield wake
        finally:
            feed.wakes.pop(wake, None)
            del self._turns[wake]
            if not self._turns and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _set_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds_to_tick(POLL_SECONDS), self._tick)

    def _tick(self) -> None:
        self._set_timer()
        self._turn = (self._turn + 1) % TURNS
        is_lost = not self._is_in_touch()
        for wake, turn in self._turns.items():
            if is_lost or turn == self._turn:
                wake.set()


class _EncodedChange(NamedTuple):
    """The encoded update from one image to another, as it is shown to one caller."""

    known: MetadataImage
    image: MetadataImage
    caller: Caller | None
    data: bytes

    def is_for(self, known: MetadataImage, image: MetadataImage, caller: Caller | None) -> bool:
        return self.known is known and self.image is image and self.caller is caller


class MetadataService:
    """Serves the cluster's metadata as this broker knows them."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._watches = _Watches(lambda: broker.is_in_touch())  # noqa: PLW0108 - tests replace it
        self._turnstile = Turnstile()
        self.encoded: EncodedImage = None
        """The cached first update of a watch, for calls without access control."""
        self._last_change: _EncodedChange | None = None
        """The cached latest update after a first one. It repeats whole topics, and most watches need the
        same.
        """

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Describe": unary(metadata_pb2.DescribeRequest, self._describe),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch),
        }

    async def _describe(self, request: metadata_pb2.DescribeRequest) -> metadata_pb2.ClusterMetadata:
        check_visible(request.topics)
        image = visible_metadata(self._broker.metadata())
        cluster = self._cluster_message(image, _requested_topics(image, request.topics))
        cluster.MergeFrom(self._contact_message())
        cluster.holds_feature_level = self._broker.options.feature_level_hold is not None
        if sees_cluster():
            for kind, partitions, text in self._broker.health_monitor.current:
                # Only administrators may list tokens and users, so only they are told the principal.
                names_principal = kind is HealthProblemKind.OVERLOADED and is_administrator()
                shown = self._broker.metrics.client_load.with_principal(text) if names_principal else text
                cluster.troubles.add(kind=kind.value, partitions=partitions, text=truncate_text(shown))
        return cluster

    def _cluster_message(
        self, image: MetadataImage, topics: Iterable[TopicImage]
    ) -> metadata_pb2.ClusterMetadata:
        options = self._broker.options
        cluster = cluster_metadata(image, topics, options.limits.batch_bytes_max, options.broker_id)
        call_gate = gate()
        if call_gate is not None:
            cluster.tenant = call_gate.caller.tenant
        return cluster

    def _contact_message(self) -> metadata_pb2.ClusterMetadata:
        """Return a message that says the time, and how outdated this broker's metadata may be."""
        unheard_seconds = self._broker.unheard_seconds()
        return metadata_pb2.ClusterMetadata(
            unheard_ms=int(unheard_seconds * 1000),
            out_of_touch=unheard_seconds > CURRENT_SECONDS_MAX,
            now_ms=self._broker.now_ms(),
        )

    async def _watch(self, data: bytes, context: Context) -> None:
        try:
            asked_seconds = parse(metadata_pb2.WatchRequest, data).idle_ms / 1000
            client_id = current().client_id
            origin = self._broker.tunnel_ends.origin_of(context.peer())
            reserve = RESERVED_WATCHES.get(client_id, 0) if sees_cluster() else 0
            async with self._broker.watch_stream(client_id, origin, reserve) as feed:
                quota = meter()
                # A client has one watch, so this is where its connection counts against the quota.
                counted = nullcontext() if quota is None else quota.connected()
                with counted, self._watches.open(feed) as wake:
                    idle_seconds = min(max(IDLE_SECONDS, asked_seconds), IDLE_SECONDS_MAX)
                    await self._send_updates(context, feed, wake, idle_seconds)
                raise BrokerNotReady(reason="this broker has lost contact with the controller")
        except MillpondError as error:
            await refuse(context, error)

    async def _send_updates(
        self, context: Context, feed: Feed, wake: asyncio.Event, idle_seconds: float
    ) -> None:
        """Stream metadata updates until this broker has lost contact, the client disconnects, or the feed
        ends.
        """
        known: MetadataImage | None = None  # the image that the client has
        contact = ControllerContact()
        clock = asyncio.get_running_loop().time
        prefix = prefix_of_caller()
        pieces = Pieces(0)
        pieces.is_wanted = SIGNS_KEY in dict(context.invocation_metadata() or ())
        if pieces.is_wanted:
            await context.write(ALIVE)
        sent_at = clock()
        while not contact.is_lost(clock(), is_in_touch=self._broker.is_in_touch()):
            wake.clear()
            image = feed.poll(known)
            if image is not None:
                image = visible_metadata(image)
                if prefix_of_caller() != prefix:  # all names change for the client, so it starts over
                    raise BrokerNotReady(reason="this client has joined or left a tenant")
                if known is None:
                    update = self._first_update(image, idle_seconds)
                else:
                    update = self._next_update(known, image)
                known = image
            elif clock() - sent_at >= idle_seconds - IDLE_SECONDS / 2:
                # The watch is woken only once in IDLE_SECONDS, so it rounds to the nearest wake-up.
                update = b""
            else:
                await wake.wait()
                await self._turnstile.wait()  # changes that come meanwhile go into the same update
                continue
            await pieces.write(update, context.write)
            sent_at = clock()

    def _first_update(self, image: MetadataImage, idle_seconds: float) -> bytes:
        """Return the first update of a watch: the whole image, which is cached, and the contact with the
        controller, which is not. Protobuf merges the two concatenated messages when the client parses them.
        """
        call_gate = gate()
        # With rights, each caller sees another image, and so has a cache of its own.
        cache = self if call_gate is None else call_gate.caller
        encoded_image, data = cache.encoded or (None, b"")
        if encoded_image is not image:
            whole = metadata_pb2.MetadataUpdate(changed=self._cluster_message(image, image.topics.values()))
            data = shown(whole).SerializeToString()
            cache.encoded = image, data
        more = metadata_pb2.MetadataUpdate(changed=self._contact_message(), idle_ms=int(idle_seconds * 1000))
        return data + more.SerializeToString()

    def _next_update(self, known: MetadataImage, image: MetadataImage) -> bytes:
        """Return the update from one image to another, in two parts like `_first_update`."""
        call_gate = gate()
        caller = None if call_gate is None else call_gate.caller
        if self._last_change is None or not self._last_change.is_for(known, image, caller):
            changed = changed_topics(known, image)
            topics = [image.topics[topic_id] for topic_id in changed if topic_id in image.topics]
            update = metadata_pb2.MetadataUpdate(
                changed=self._cluster_message(image, topics),
                removed_topic_ids=[topic_id for topic_id in changed if topic_id not in image.topics],
            )
            self._last_change = _EncodedChange(known, image, caller, shown(update).SerializeToString())
        more = metadata_pb2.MetadataUpdate(changed=self._contact_message())
        return self._last_change.data + more.SerializeToString()


def _requested_topics(image: MetadataImage, names: Iterable[str]) -> list[TopicImage]:
    wanted = list(dict.fromkeys(names))
    if not wanted:
        return list(image.topics.values())
    topic_ids = (topic_id_of(image, name) for name in wanted)
    return [image.topics[topic_id] for topic_id in topic_ids if topic_id is not None]
