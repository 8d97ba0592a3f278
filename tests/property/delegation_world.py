"""The world of `transaction_world` with delegated producers, whose gateways remember nothing (rule 26).

A client numbers its batches across transactions. A gateway may be delayed before it asks the coordinator for
a batch's transaction, or between that and writing.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond.wire.errors import MillpondError
from millpond.wire.records.batch import Producer, encode_batch
from millpond_broker.core.transactions import machine
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.state import Part
from tests.property.transaction_world import PARTITIONS, TIMEOUT_MS, TOPIC, Client, Sent, World


@dataclass(eq=False)
class Request(Sent):
    """A batch as the client has sent it. `current` is set once a gateway has asked the coordinator."""

    name: str = ""
    current: r.Current | None = None

    def copy(self, current: r.Current | None) -> Request:
        return Request(self.partition, self.batch, self.value, name=self.name, current=current)


class DelegationWorld(World):
    """`Client.next` is a client's identity here."""

    def open_client(self) -> None:
        client = Client(self.dice.choice("ab"), "")
        holder = self.machine.state.holders.get(client.name)
        self._take(client)
        assert client.next is not None
        if holder is None:
            assert client.next.epoch == 0
        elif holder.transaction.producer_id == holder.delegated.producer_id == client.next.producer_id:
            assert client.next.epoch == holder.delegated.epoch + 1
        else:
            assert machine.EPOCH_MAX < 100, "the producer id changes only when it has no epochs left"
        self.clients.append(client)

    def _ask_twice(self, request: object) -> object:
        """The first answer may be lost, and the coordinator may change."""
        reply = self.ask(request)
        if self.dice.random() < 0.2:
            self.start_coordinator_again()
            again = self.ask(request)
            assert type(again) is type(reply) if isinstance(reply, MillpondError) else again == reply
        return reply

    def _take(self, client: Client) -> None:
        request = r.Delegate(client.name, TIMEOUT_MS, self._new_id(), client.next)
        reply = self.ask(request) if client.next is None else self._ask_twice(request)
        client.next = reply if isinstance(reply, Transaction) else None
        client.sequences = {}

    def send(self, client: Client) -> None:
        partition = self.dice.randrange(PARTITIONS)
        earlier = [sent for sent in client.sent if sent.partition == partition]
        if client.next is None or not all(sent.is_acknowledged for sent in earlier):
            return
        if not earlier:
            added = self._ask_twice(r.Add(client.name, client.next, "", (Part(TOPIC, (partition,)),)))
            if isinstance(added, MillpondError):
                return
        sequence = client.sequences.get(partition, 0)
        client.sequences[partition] = sequence + 1
        batch = encode_batch([b"v"], 1, producer=Producer(*client.next, sequence), is_transactional=True)
        client.sent.append(Request(partition, batch, str(self._new_id()), name=client.name))
        self.attempt(client.sent[-1])

    def attempt(self, sent: Request) -> None:
        if self.dice.random() < 0.4:
            self.late.append(sent.copy(self._find(sent) if self.dice.random() < 0.5 else None))
        if self.dice.random() < 0.8 and self._write(sent):
            sent.is_acknowledged = sent.is_acknowledged or self.dice.random() < 0.9

    def arrive_late(self) -> None:
        self._write(self.late.pop(self.dice.randrange(len(self.late))))

    def _find(self, sent: Request) -> r.Current | None:
        identity = Transaction(sent.batch.header.producer_id, sent.batch.header.producer_epoch)
        reply = self.ask(r.Add(sent.name, identity, "", (Part(TOPIC, (sent.partition,)),), is_check=True))
        return reply if isinstance(reply, r.Current) else None

    def _write(self, sent: Request) -> bool:
        if (current := sent.current or self._find(sent)) is None:
            return False
        producer = Producer(*current.transaction, sent.batch.header.base_sequence)
        batch = encode_batch([b"v"], 1, producer=producer, is_transactional=True)
        return self.partitions[sent.partition].write(batch, sent.value, current.first_epoch)

    def end(self, client: Client, *, is_committed: bool) -> None:
        is_settled = all(sent.is_acknowledged for sent in client.sent)
        if client.next is None or not client.sent or (is_committed and not is_settled):
            return
        reply = self._ask_twice(r.Finish(client.name, client.next, "", is_committed, self._new_id()))
        is_refused = isinstance(reply, MillpondError)
        (self.committed if is_committed and not is_refused else self.aborted).append(client.sent)
        client.sent = []
        if is_refused or not is_settled:  # as Kafka's clients do when their sequence is in doubt
            self._take(client)
