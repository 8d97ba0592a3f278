"""Transactions in memory: coordinators, partitions and producers, and a network that delays and repeats.

The machines are the broker's own. What is between them is played by dice: any message may come late, twice or
never, any coordinator may start again from its log, and partitions may forget producers.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any, Final

from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import Batch, Producer, encode_batch
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.transactions import log as core_log
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.machine import TransactionMachine
from millpond_broker.core.transactions.state import Decision, Part

TOPIC: Final = "aa"
PARTITIONS: Final = 3
TIMEOUT_MS: Final = 60_000


class PartitionLog:
    """One partition: its batches, and what its leader derives from them."""

    def __init__(self) -> None:
        self.batches: list[Batch] = []
        self.values: dict[int, str] = {}
        self.producers = Producers()
        self.end = 0
        self.seen: list[str] = []
        """What a reader has got so far."""
        self.ended: set[Transaction] = set()
        """Whose producers are remembered."""

    def append(self, batch: Batch, value: str | None = None) -> None:
        header = batch.header._replace(base_offset=self.end)
        self.end = header.next_offset
        if value is not None:
            self.values[header.base_offset] = value
        self.batches.append(Batch(header, batch.data))
        self.producers.observe(header)

    def write(self, batch: Batch, value: str, first_epoch: int | None = None) -> bool:
        """Whether it is there, by this attempt or an earlier one."""
        try:
            if self.producers.check(batch.header, first_epoch) is None:
                transaction = core_log.Transaction(batch.header.producer_id, batch.header.producer_epoch)
                assert transaction not in self.ended, "a record after its marker"
                self.append(batch, value)
        except MillpondError:
            return False
        return True

    def mark(self, transaction: Transaction, *, is_committed: bool) -> None:
        if self.producers.needs_marker(transaction):
            self.append(core_log.marker(transaction, is_committed=is_committed))
            self.ended.add(transaction)

    def start_again(self) -> None:
        """Another replica leads: it derives everything from the same log, or from a snapshot of it."""
        snapshot = self.producers.snapshot(), self.producers.transactions.snapshot()
        rebuilt = Producers()
        for batch in self.batches:
            rebuilt.observe(batch.header)
        assert rebuilt.transactions.snapshot() == snapshot[1]
        self.producers = Producers.restore(*snapshot, self.producers.sequences_snapshot())

    def forget(self) -> None:
        """All producers were silent for long, and others have taken their places."""
        self.producers.expire(1 << 50, keep=0)
        self.ended.clear()

    def read(self) -> list[str]:
        """What a reader of committed records gets."""
        transactions = self.producers.transactions
        end = transactions.stable_end(self.end)
        return [
            self.values[batch.header.base_offset]
            for batch in self.batches
            if batch.header.base_offset < end
            and batch.header.base_offset in self.values
            and not transactions.is_aborted(batch.header)
        ]

    def read_on(self) -> None:
        """A reader never goes back: nothing that it has got is void, and nothing comes before it."""
        seen, self.seen = self.seen, self.read()
        assert self.seen[: len(seen)] == seen, "what was read is not so any more"


@dataclass(eq=False)
class Sent:
    """One batch of a producer, and whether it was acknowledged."""

    partition: int
    batch: Batch
    value: str
    is_acknowledged: bool = False


@dataclass(eq=False)
class Client:
    """A producer with a transactional id."""

    name: str
    instance: str
    next: Transaction | None = None
    sent: list[Sent] = field(default_factory=list)
    sequences: dict[int, int] = field(default_factory=dict)
    is_fenced: bool = False


class World:
    """Transaction coordinators, partitions and producers on a network that delays and repeats.

    `committed` and `aborted` are what producers were told.
    """

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.machine = TransactionMachine()
        self.events: list[bytes] = []
        self.partitions = [PartitionLog() for _ in range(PARTITIONS)]
        self.clients: list[Client] = []
        self.late: list[Sent] = []
        """Attempts that are still on their way somewhere."""
        self.telling: list[tuple[Decision, int]] = []
        """Markers that some coordinator is about to write."""
        self.committed: list[list[Sent]] = []
        self.aborted: list[list[Sent]] = []
        self.unknown: list[list[Sent]] = []
        self._numbers = 0

    # --- the coordinator ------------------------------------------------------------------------------

    def ask(self, request: object) -> Any:
        """Decide, store and apply. Errors are returned."""
        decision = self.machine.decide(request, 0)
        for event in decision.events:
            self.events.append(self.machine.codec.encode(event))
            self.machine.apply(event)
        for effect in decision.effects:
            if isinstance(effect, Decision):
                self._tell(effect)
        return decision.reply

    def _tell(self, decision: Decision) -> None:
        self.telling += [(decision, number) for part in decision.written for number in part.partitions]

    def start_coordinator_again(self) -> None:
        """From its events, or from a snapshot. Markers that the one before was writing may come or not."""
        loaded = TransactionMachine()
        if self.dice.random() < 0.5:
            self.events = [loaded.codec.encode(event) for event in self.machine.snapshot()]
        for event in self.events:
            loaded.apply(loaded.codec.decode(event))
        assert loaded.state.holders == self.machine.state.holders
        assert loaded.state.untold == self.machine.state.untold
        self.machine = loaded
        for decision in loaded.state.untold.values():
            self._tell(decision)

    def tell(self) -> None:
        """Some marker is written. Once all are, that may be stored."""
        decision, number = self.telling.pop(self.dice.randrange(len(self.telling)))
        self.partitions[number].mark(decision.transaction, is_committed=decision.is_committed)
        if all(other is not decision for other, _ in self.telling) and self.dice.random() < 0.5:
            self.ask(r.Told((decision.transaction,)))

    def inquire(self, number: int, open_ms: int) -> None:
        """The leader of a partition asks about what it has open."""
        partition = self.partitions[number]
        found = [*partition.producers.transactions.open]
        inquiries = [r.Inquiry(each, open_ms, TOPIC, number) for each in found]
        outcomes = self.ask(r.Inquire(inquiries, [self._new_id() for _ in found]))
        for transaction, outcome in zip(found, outcomes, strict=True):
            if outcome is r.Outcome.ABORTED:
                partition.mark(transaction, is_committed=False)

    def _new_id(self) -> int:
        self._numbers += 1
        return self._numbers * 16

    # --- producers ------------------------------------------------------------------------------------

    def open_client(self) -> None:
        self._numbers += 1
        client = Client(self.dice.choice("ab"), str(self._numbers))
        client.next = self.ask(r.Take(client.name, client.instance, TIMEOUT_MS, self._new_id()))
        self.clients.append(client)

    def send(self, client: Client) -> None:
        if client.next is None:
            return
        partition = self.dice.randrange(PARTITIONS)
        sequence = client.sequences.get(partition, 0)
        if any(sent.partition == partition and not sent.is_acknowledged for sent in client.sent):
            return  # one at a time, which is enough here
        self._numbers += 1
        client.sequences[partition] = sequence + 1
        producer = Producer(*client.next, sequence)
        sent = Sent(
            partition, encode_batch([b"v"], 1, producer=producer, is_transactional=True), str(self._numbers)
        )
        client.sent.append(sent)
        self.attempt(sent)

    def attempt(self, sent: Sent) -> None:
        """An attempt arrives, or will; its answer may be lost."""
        if self.dice.random() < 0.4:
            self.late.append(sent)
        if self.dice.random() < 0.8 and self.partitions[sent.partition].write(sent.batch, sent.value):
            sent.is_acknowledged = sent.is_acknowledged or self.dice.random() < 0.9

    def arrive_late(self) -> None:
        """Deliver a delayed batch, whose sender may have abandoned it or sent later ones."""
        sent = self.late.pop(self.dice.randrange(len(self.late)))
        self.partitions[sent.partition].write(sent.batch, sent.value)

    def end(self, client: Client, *, is_committed: bool) -> None:
        if client.next is None:
            return
        if is_committed and not all(sent.is_acknowledged for sent in client.sent):
            return
        numbers = tuple(sorted({sent.partition for sent in client.sent}))
        request = r.End(
            client.name,
            client.instance,
            client.next,
            is_committed,
            self._new_id(),
            (Part(TOPIC, numbers),) if numbers else (),
        )
        reply = self.ask(request)
        if self.dice.random() < 0.2:
            reply = self.ask(request)  # the first answer was lost
        sent, client.sent, client.sequences = client.sent, [], {}
        if isinstance(reply, MillpondError):
            self.aborted.append(sent)
            again = r.Take(client.name, client.instance, TIMEOUT_MS, self._new_id(), is_again=True)
            reply = self.ask(again)
        else:
            (self.committed if is_committed else self.aborted).append(sent)
        client.next = None if isinstance(reply, MillpondError) else reply

    def die(self, client: Client) -> None:
        self.clients.remove(client)
        self.aborted.append(client.sent)

    # --- the run --------------------------------------------------------------------------------------

    def step(self) -> None:
        """Anything may happen next."""
        dice, client = self.dice, self.dice.choice(self.clients) if self.clients else None
        roll = dice.random()
        dice.choice(self.partitions).read_on()
        if client is None or roll < 0.04:
            self.open_client()
        elif roll < 0.45:
            self.send(client)
        elif roll < 0.55:
            for sent in client.sent:
                if not sent.is_acknowledged:
                    self.attempt(sent)
        elif roll < 0.65:
            self.end(client, is_committed=dice.random() < 0.8)
        elif roll < 0.68:
            self.die(client)
        elif roll < 0.78 and self.late:
            self.arrive_late()
        elif roll < 0.90 and self.telling:
            self.tell()
        elif roll < 0.94:
            self.inquire(dice.randrange(PARTITIONS), dice.choice((1000, 5000, TIMEOUT_MS)))
        elif roll < 0.96:
            self.start_coordinator_again()
        elif roll < 0.98:
            dice.choice(self.partitions).start_again()
        else:
            self.late.clear()  # a day has passed
            dice.choice(self.partitions).forget()

    def settle(self) -> None:
        """Nothing more goes wrong, and time passes."""
        for client in list(self.clients):
            self.die(client)
        while self.late:
            self.arrive_late()
        self.start_coordinator_again()
        while self.telling:
            self.tell()
        for number in range(PARTITIONS):
            self.inquire(number, TIMEOUT_MS)
            self.inquire(number, TIMEOUT_MS)

    def check(self) -> None:
        """What was committed is there whole, once and in order; nothing else is."""
        for number, partition in enumerate(self.partitions):
            assert not partition.producers.transactions.open, "no transaction hangs"
            partition.read_on()
            read = partition.seen
            assert len(read) == len(set(read)), "a value was read twice"
            expected = {sent.value for each in self.committed for sent in each if sent.partition == number}
            assert set(read) == expected, (number, set(read) ^ expected)
            transactions = partition.producers.transactions
            hidden = transactions.count_hidden(0, partition.end)
            assert partition.end - hidden == len(read), "lag counts records, and nothing else"


def run(seed: int, steps: int = 150, kind: type[World] = World) -> World:
    """One life of such a world."""
    world = kind(seed)
    for _ in range(steps):
        world.step()
    world.settle()
    world.check()
    return world
