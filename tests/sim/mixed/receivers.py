"""A program that changes the settings of queues, and looks with `receive` whether they hold (rules Q0, Q22).

Each trial has a new queue on a topic that always has some messages, and deletes it at its end.

early-empty     a loop that receives until it gets nothing has got every message that was ready
settled-again   a message whose acknowledgement was confirmed is not received again
lease-lost      a receipt is good until its lease ends, also at a later leader
paused-lease    a call that begins after a pause has returned gets nothing
filtered-out    a message that is sent after a filter was set is received only if it matches
over-depth      a send is refused once `depth` is set below the backlog
false-full      and it is not, once `depth` is unset
gave-up-early   a failure within `give_up_after` is not final
not-given-up    a later one is
stale-setting   a changed `order`, `record_bytes_max` or `timestamp_type` holds for the next call

A call without an answer may have leased messages to nobody, or may take effect later. The trial then goes on,
but only `settled-again` is judged.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any, Final
from unittest.mock import patch

from millpond._transport.connection.channel import Link, may_have_arrived
from millpond._transport.connection.watch import METADATA
from millpond.client import Client
from millpond.receipts import Outcome, Received
from millpond.wire.errors import LeaseLost, MillpondError, QueueFull, RecordTooLarge
from tests.sim.cluster.world import Anomaly
from tests.sim.loop import OWNER
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.watch import UNWATCHED

TOPIC: Final = UNWATCHED + "desk"
PARTITIONS: Final = 2
TOPICS: Final = {TOPIC: {"partitions": PARTITIONS}}
STOCK: Final = "aabab"
"""The kinds of the messages that each partition has from the start."""
LEASE_SECONDS: Final = 3600
"""So long that no jump of a clock ends a lease."""
TRIALS: Final = ("drain", "pause", "filter", "deletion", "depth", "time limit", "order", "topic")
CLOCK_FAULTS: Final = frozenset(("clock", "wrong clock"))


class Receiver(Program):
    """The only user of its topic, so that it knows what each call must answer."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "receiver")
        self._numbers = count()
        self._sent: set[bytes] = set()
        """The acknowledged values. Each begins with its kind."""
        self._is_stocked = False
        self._trials: list[str] = []
        self._group = ""
        self._settled: set[tuple[str, int, int]] = set()
        self._is_in_doubt = False
        self._watch_calls()

    def _watch_calls(self) -> None:
        """The SDK repeats a call whose answer is lost, and does not tell the program."""
        call = Link.call

        async def watched(link: Link, service: Any, *arguments: Any) -> Any:
            try:
                return await call(link, service, *arguments)
            except MillpondError as error:
                if OWNER.get() is self.owner and service is not METADATA and may_have_arrived(error):
                    self._is_in_doubt = True
                raise

        self.context.patches.enter_context(patch.object(Link, "call", watched))

    async def once(self, client: Client) -> None:
        if not self._is_stocked:
            await self._stock(client)
        for queue in await client.admin.list_queues(TOPIC):
            await client.admin.delete_queue(TOPIC, queue.group)
        await self.rest(self.knob("receiver rests", 0.6))
        if not self.goes_on:
            return
        self._trials = self._trials or self.random.sample(TRIALS, len(TRIALS))
        trial = self.knob("trial", self._trials.pop())
        self._group = f"desk{next(self._numbers)}"
        self._settled.clear()
        self._is_in_doubt = False
        self.world.note(f"trial {trial} of {self._group}")
        await getattr(self, "_try_" + trial.replace(" ", "_"))(client)
        self.world.count("trials in doubt" if self._is_in_doubt else f"trials: {trial}")

    async def _stock(self, client: Client) -> None:
        for partition in range(PARTITIONS):
            await self._send(client, STOCK, partition=partition)
        if self.knob("has priorities", False, False, True):
            await self._send(client, "a", priority="high")
        self._is_stocked = True

    # --- trials -----------------------------------------------------------------------------------------

    async def _try_drain(self, client: Client) -> None:
        if self.chance("takes turns", 0.5):
            await self._alter(client, fair="key")
        await self._drain(client, self._sent)

    async def _try_pause(self, client: Client) -> None:
        await self._settle(client, await self._receive(client, 1), "release")
        await self.rest(0.1)  # the dispatchers fall asleep
        await client.admin.pause_queue(TOPIC, self._group)
        got = await self._receive(client, 100)
        self._expect(not got, "paused-lease", f"{len(got)} messages are received")
        await client.admin.resume_queue(TOPIC, self._group)
        await self._drain(client, self._sent)

    async def _try_filter(self, client: Client) -> None:
        await self._alter(client, filter="key starts with a")
        got = await self._drain(client, {value for value in self._sent if value.startswith(b"a")})
        self._expect(all(value.startswith(b"a") for value in got), "filtered-out", f"{got}")
        await self._alter(client, filter="key starts with b")
        rejected, accepted = await self._send(client, "ab")
        got = await self._drain(client, {accepted})
        self._expect(rejected not in got, "filtered-out", f"{rejected!r} passes the old filter")

    async def _try_deletion(self, client: Client) -> None:
        await self._drain(client, self._sent)
        await self.rest(0.1)
        await client.admin.delete_queue(TOPIC, self._group)
        self._settled.clear()
        await self._drain(client, self._sent)

    async def _try_depth(self, client: Client) -> None:
        """A leader counts only a backlog whose state it has read (rule Q13), as a `receive` makes it do."""
        epochs = self._leader_epochs()
        await self._alter(client)
        await client.admin.pause_queue(TOPIC, self._group)
        await self._receive(client, 1)
        await self._alter(client, depth=1)
        is_refused = await self._is_refused(client)
        self._expect(is_refused or epochs != self._leader_epochs(), "over-depth", "a send is accepted")
        await self._alter(client, depth=None)
        self._expect(not await self._is_refused(client), "false-full", "a send is refused")

    async def _try_time_limit(self, client: Client) -> None:
        """Leaders may differ in their time, so the limit is judged under one leader with a correct clock."""
        epochs = self._leader_epochs()
        (value,) = await self._send(client, "c")
        only_it = f"key = {value.decode()}"
        await self._alter(client, filter=only_it, retries=[0] * 5, give_up_after=3600, dead_letter=False)
        await self._settle(client, await self._receive(client, 1), "nack")
        again = await self._receive(client, 1)
        attempts = [message.attempt for message in again]
        self._expect(attempts == [2], "gave-up-early", f"the attempts after a failure are {attempts}")
        await self._alter(client, give_up_after=0.001)
        await asyncio.sleep(0.1)
        await self._settle(client, again, "nack")
        is_final = not await self._receive(client, 1)
        if epochs == self._leader_epochs() and CLOCK_FAULTS.isdisjoint(self.context.faults):
            self._expect(is_final, "not-given-up", f"{value!r} comes a third time")

    async def _try_order(self, client: Client) -> None:
        has_priorities = f"{TOPIC}.high" in client.connection.view.topics
        for message in await self._receive(client, 100 if has_priorities else 1):
            # An unsettled message with a priority would exclude the order (rule Q8).
            await self._settle(client, [message], "release" if message.topic == TOPIC else "ack")
        await self._alter(client, order="strict")
        got = await self._receive(client, 100)
        partitions = [(message.topic, message.partition) for message in got]
        self._expect(
            len(set(partitions)) == len(got), "stale-setting", f"a strict queue hands out {got} at once"
        )

    async def _try_topic(self, client: Client) -> None:
        config = {"timestamp_type": "append", "record_bytes_max": 100}
        async with client.producer() as producer:
            await client.admin.alter_topic(TOPIC, unset=config)
            before = await producer.send(TOPIC, b"d" * 200, timestamp=1)
            await client.admin.alter_topic(TOPIC, config=config)
            after = await producer.send(TOPIC, b"d", timestamp=1)
            try:
                await producer.send(TOPIC, b"d" * 200)
            except RecordTooLarge:
                pass
            else:
                self._expect(False, "stale-setting", "a record exceeds record_bytes_max")
        async with client.consumer(TOPIC, stop="end") as consumer:
            stamps = {
                (each.partition, each.offset): each.timestamp
                async for each in consumer
                if each.topic == TOPIC
            }
        found = [stamps[ack.partition, ack.offset] for ack in (before, after)]
        self._expect(found[0] == 1 < found[1], "stale-setting", f"the timestamps are {found}")

    # --- steps ------------------------------------------------------------------------------------------

    def _expect(self, holds: object, name: str, detail: str) -> None:
        if not holds and not self._is_in_doubt:
            raise Anomaly(name, f"{self._group}: {detail}")

    def _leader_epochs(self) -> list[int]:
        topics = [topic for topic in self.world.image.topics.values() if topic.name.startswith(TOPIC)]
        return [state.leader_epoch for topic in topics for state in topic.partitions]

    async def _alter(self, client: Client, **settings: Any) -> None:
        await client.admin.alter_queue(TOPIC, self._group, **settings)

    async def _send(self, client: Client, kinds: str, **options: Any) -> list[bytes]:
        values = [f"{kind}{next(self._numbers)}".encode() for kind in kinds]
        async with client.producer() as producer:
            deliveries = [await producer.enqueue(TOPIC, value, key=value, **options) for value in values]
            for delivery in deliveries:
                await delivery
        self._sent.update(values)
        return values

    async def _is_refused(self, client: Client) -> bool:
        try:
            async with client.producer() as producer:
                await producer.send(TOPIC, b"d")
        except QueueFull as full:
            if full.group != self._group:  # a late request has brought an earlier queue back
                raise
            return True
        return False

    async def _receive(self, client: Client, messages_max: int) -> list[Received]:
        got = await client.receipts.receive(TOPIC, self._group, messages_max, lease=LEASE_SECONDS)
        for message in got:
            if (message.topic, message.partition, message.offset) in self._settled:
                raise Anomaly("settled-again", f"{self._group}: {message.id}")
        return got

    async def _settle(self, client: Client, messages: list[Received], outcome: Any) -> None:
        delay = 0 if outcome == "nack" else None
        self._check_held(await client.receipts.settle(Outcome(it.receipt, outcome, delay) for it in messages))

    def _check_held(self, errors: list[MillpondError | None]) -> None:
        for error in filter(None, errors):
            self._expect(not isinstance(error, LeaseLost), "lease-lost", str(error))
            raise error

    async def _drain(self, client: Client, owed: set[bytes]) -> set[bytes]:
        """Receive and acknowledge until nothing comes. Return the values."""
        values: set[bytes] = set()
        while got := await self._receive(client, self.knob("receives", 3, 100, 100)):
            values.update(message.value or b"" for message in got)
            if self.chance("extends", 0.5):
                receipts = [message.receipt for message in got]
                self._check_held(await client.receipts.extend(receipts, LEASE_SECONDS))
                await self.rest(0.2)  # for faults to strike in between
            await self._settle(client, got, "ack")
            self._settled.update((message.topic, message.partition, message.offset) for message in got)
        self._expect(owed <= values, "early-empty", f"{sorted(owed - values)} are left")
        return values
