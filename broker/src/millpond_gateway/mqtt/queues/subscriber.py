"""Delivers messages of a queue to one client, and keeps those that the client has not settled.

`subscribers` creates one `Subscriber` for each subscription. The messages come from a `source.Source`.

With version 5, PUBACK does not settle a job, because libraries send it before the work is done. The
subscription's user property `settle=puback` changes that. A worker that subscribes to dead letters has no
lease, and only the limit of an hour.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import Any, Final, NamedTuple

from millpond.worker import Message, Settlement
from millpond_gateway.mqtt.packets import NO_PROPERTIES, Publish, ReasonCode
from millpond_gateway.mqtt.queue_port import Client, Gone, TooLarge
from millpond_gateway.mqtt.queues.messages import properties_of
from millpond_gateway.mqtt.queues.names import Verb
from millpond_gateway.mqtt.queues.source import SHARE_MAX, Source

SETTLED_IDS_MAX: Final = 1000
"""How many settled messages are remembered. A client that has missed the answer to its ack, nack or reject
may repeat it, and then gets the same answer.
"""
FAILURES_MAX: Final = 3
"""After this many nacks without an ack between them, a client counts as broken until its next ack."""
LIMIT_SECONDS: Final = 3600.0
"""The default time limit for one message, which is the same as for the SDK's workers."""

_log: Final = logging.getLogger("millpond")


class SubscriptionOptions(NamedTuple):
    """A client's subscription to a queue: the queue, the group, and how messages are delivered and
    settled.
    """

    filter: str
    queue: str
    """The queue's name as MQTT clients know it."""
    group: str
    topic: str
    """The MQTT topic under which messages are delivered."""
    qos: int
    settles_by_puback: bool
    """Whether acknowledging the MQTT packet also acks the queue's message."""
    credit: int
    """How many unsettled messages the client may hold."""
    limit_s: float | None
    """How long the client may hold a message before it is nacked. None: the queue's lease applies."""
    subscription_ids: tuple[int, ...] = ()


class Job:
    """A queue's message that a subscriber has taken, as a `Delivery`."""

    __slots__ = ("_subscriber", "id", "message", "publish", "taken_at")

    publish: Publish
    """The packet for the client. It is set just before the job is sent."""

    def __init__(self, subscriber: Subscriber, message: Message[Any, Any], taken_at: float) -> None:
        self._subscriber = subscriber
        self.message: Final = message
        self.id: Final = message.id
        self.taken_at: Final = taken_at

    def acknowledged(self, reason: ReasonCode) -> None:
        """Handle the acknowledgement of the job's packet. A failure code nacks the job. A success acks it
        only if the subscription settles by PUBACK.
        """
        if reason.is_failure:
            self._subscriber.settle(self, Verb.NACK, reason=f"the client answered {reason.name}")
        elif self._subscriber.terms.settles_by_puback:
            self._subscriber.on_puback(self)


class Subscriber:
    """One client's subscription to a queue. `idle` is called once it has stopped and holds no messages."""

    def __init__(
        self, client: Client, terms: SubscriptionOptions, source: Source, idle: Callable[[Subscriber], None]
    ) -> None:
        self.client: Final = client
        self.terms = terms
        self.source: Final = source
        self.task: asyncio.Task[None] | None = None
        """The task that runs `run`."""
        self.is_paused = False
        """Whether deliveries have stopped. The client may still settle the messages that it holds."""
        self.is_over = False
        """Whether the subscription ends as soon as the client has settled the messages that it holds."""
        self.return_timer: asyncio.TimerHandle | None = None
        """Runs after the client's connection was lost. It ends the subscription when the client's time to
        return is over.
        """
        self._idle = idle
        self._held: dict[str, Job] = {}
        """The unsettled messages by id. Oldest first."""
        self._unsent: deque[Job] = deque()
        """The held messages that have not been sent to the client yet."""
        self._settling: dict[str, Job] = {}
        """By id, the messages that the client has settled with `settle_by_id`, while their outcomes are not
        durable yet.
        """
        self._settled: dict[str, Verb] = {}
        """By id, the outcomes of the latest messages that the client has settled with `settle_by_id`."""
        self._unanswered: set[str] = set()
        """The ids of the messages whose PUBACK is still expected, and will settle them. If such a message is
        released at the end of the lease and comes back here, it is not sent again, since the client still has
        it.
        """
        self._has_room = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._settled_at = self._loop.time()
        """When the client last showed that it works, by settling a message."""
        self._failures = 0
        """The nacks since the last ack."""
        self._rests_until = math.inf
        """When a client that has not settled in time gets its keys back from the other subscribers. Infinite
        while it has them.
        """

    # --- deliveries -----------------------------------------------------------------------------------

    @property
    def room(self) -> int:
        """How many more messages the client may be given now."""
        return min(self.terms.credit - len(self._held), SHARE_MAX - len(self._unsent))

    def hold(self, message: Message[Any, Any]) -> None:
        """Take over a message from the source, for `send_held` or else `run` to deliver."""
        job = Job(self, message, self._loop.time())
        self._held[job.id] = job
        self._unsent.append(job)

    def send_held(self) -> bool:
        """Deliver the unsent messages while the client has room. Returns whether all were sent, and the
        client can take more.
        """
        unsent = self._unsent
        while unsent:
            job = unsent[0]
            try:
                if self._prepare(job) and not self.client.deliver_now(job):
                    self._unanswered.discard(job.id)  # `run` prepares it again
                    return False
            except Gone:
                self._unanswered.discard(job.id)
                return False
            except Exception as error:  # of any kind: one message must not keep all others from the client
                self._settle_undeliverable(job, error)
            unsent.popleft()
        return self.room > 0

    async def run(self) -> None:
        """Take messages from the source and deliver them, within the client's credit, until cancelled."""
        unsent = self._unsent
        self.source.join(self, self.client.id)
        try:
            while True:
                while self.room <= 0:
                    self._has_room.clear()
                    await self._has_room.wait()
                await self.source.wait_for_turn(self)
                while not self.send_held() and unsent:
                    await self.client.wait_for_room()
        finally:
            self.source.leave(self)
            while unsent:
                self._release_unsent(unsent.popleft())

    def _release_unsent(self, job: Job) -> None:
        """Release a message that has not reached the client, which could never settle it."""
        if self._held.get(job.id) is job:
            del self._held[job.id]
            job.message.release()
            self._has_room.set()
            self._report_if_idle()

    def _prepare(self, job: Job) -> bool:
        """Make a message's packet. Returns False if the message is settled, the client has it already, or
        its lease may have ended (rule Q2).
        """
        if job.message.outcome is not None or job.id in self._unanswered:
            return False
        if not job.message.may_begin:
            self._release_unsent(job)
            return False
        if self.terms.settles_by_puback:
            self._unanswered.add(job.id)
        job.publish = self._publish_of(job.message)
        return True

    def _settle_undeliverable(self, job: Job, error: Exception) -> None:
        """Nack or reject a message that could not be sent to the client."""
        if isinstance(error, TooLarge):
            what = f"the message is larger than the packets that client {self.client.id} takes"
            self.settle(job, Verb.NACK, reason=what)
            return
        _log.error("message %s cannot be delivered over MQTT", job.id, exc_info=error)
        verb = Verb.REJECT if isinstance(error, ValueError) else Verb.NACK
        self.settle(job, verb, reason=f"it cannot be delivered over MQTT: {error!r}")

    def _publish_of(self, message: Message[Any, Any]) -> Publish:
        terms = self.terms
        properties = NO_PROPERTIES
        if self.client.is_v5:
            expires_at = message.expires_at
            left = None if expires_at is None else expires_at - self._loop.time()
            properties = properties_of(message, terms.queue, terms.group, terms.subscription_ids, left)
        return Publish(terms.topic, message.value or b"", qos=terms.qos, properties=properties)

    # --- outcomes -------------------------------------------------------------------------------------

    def on_puback(self, job: Job) -> None:
        """Ack a message for its PUBACK. If the message has been delivered to this client again meanwhile, ack
        that later attempt, since the work is done.
        """
        self.settle(self._held.get(job.id, job), Verb.ACK)

    async def settle_by_id(self, message_id: str, verb: Verb, delay: float | None, reason: str) -> bool:
        """Settle a message by its id, and wait until that is durable. Returns False if the client does not
        hold the message, or it has another outcome already.
        """
        self._settled_at = self._loop.time()
        job = self._held.get(message_id) or self._settling.get(message_id)
        if job is None:
            return self._settled.get(message_id) is verb
        self._settling[message_id] = job
        try:
            await self.settle(job, verb, delay, reason)
        finally:
            self._settling.pop(message_id, None)
        if job.message.outcome != verb.value.removeprefix("$"):  # it already had another outcome
            return False
        if len(self._settled) >= SETTLED_IDS_MAX:
            del self._settled[next(iter(self._settled))]
        self._settled[message_id] = verb
        return True

    def settle(self, job: Job, verb: Verb, delay: float | None = None, reason: str = "") -> Settlement:
        """Settle a message. Await the result to know that the outcome is durable."""
        if verb is Verb.ACK:
            settlement = job.message.ack()
            self._set_failures(0)
        elif verb is Verb.NACK:
            settlement = job.message.nack(delay, reason)
            self._set_failures(self._failures + 1)
        else:
            settlement = job.message.reject(reason)
        self._unanswered.discard(job.id)
        is_held = self._held.get(job.id) is job
        if is_held or verb is Verb.ACK:  # even a late ack shows that the client works
            self._settled_at = self._loop.time()
        if is_held:
            del self._held[job.id]
            self._has_room.set()
            self._report_if_idle()
        return settlement

    def _set_failures(self, count: int) -> None:
        self._failures = count
        self.source.set_failing(self, is_failing=count >= FAILURES_MAX)

    def silent_seconds(self, now: float) -> float:
        """Return for how long the client has held messages without settling any. Returns 0 if the
        subscription has a time limit of its own, which replaces the lease.
        """
        if self.terms.limit_s is not None or not self._held:
            return 0.0
        return now - max(self._settled_at, next(iter(self._held.values())).taken_at)

    def nack_overdue(self, now: float) -> None:
        """Take back the messages that the client has held beyond the time limit. If the client has settled
        nothing for as long as the queue's lease, take back all its messages.
        """
        if now >= self._rests_until:
            self._rests_until = math.inf
            self.source.set_hanging(self, is_hanging=False)
        if self.silent_seconds(now) >= (lease_s := self.source.lease_s):
            self._rest(now + lease_s)
            self.release_held(f"client {self.client.id} has settled nothing for the lease of {lease_s:g} s")
        limit_s = self.terms.limit_s or max(LIMIT_SECONDS, lease_s if math.isfinite(lease_s) else 0)
        for job in list(takewhile(lambda held: held.taken_at <= now - limit_s, self._held.values())):
            reason = f"client {self.client.id} has not settled it for {limit_s:g} s"
            self.settle(job, Verb.NACK, reason=reason)
            self._rest(now + limit_s)

    def _rest(self, until: float) -> None:
        """Give the client's keys to other subscribers until the time `until`. The client may hang, and then
        every retry that came back to it would fail too.
        """
        self._rests_until = until
        self._set_failures(FAILURES_MAX)
        self.source.set_hanging(self, is_hanging=True)

    # --- the end --------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Stop delivering. The client may still settle the messages that it holds."""
        self.is_paused = True
        if self.task is not None:
            self.task.cancel()

    def stop(self) -> None:
        """Stop delivering, and end once the client has settled the messages that it holds."""
        self.pause()
        self.is_over = True
        self._report_if_idle()

    def release_held(self, failure: str | None) -> None:
        """Release the client's messages to other workers.

        With a `failure`, the oldest message is nacked with that reason, and so uses up an attempt. That
        message may be the cause, and a message that crashes or blocks its clients has to end as a dead
        letter.
        """
        held = self._held
        self._held = {}
        for job in held.values():
            if failure is None:
                job.message.release()
            else:
                job.message.nack(0.0, failure)
                self._unanswered.discard(job.id)
                failure = None
        self._has_room.set()
        self._report_if_idle()

    def _report_if_idle(self) -> None:
        if self.is_over and not self._held:
            self._idle(self)
