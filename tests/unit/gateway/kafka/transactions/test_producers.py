"""Kafka's transactional producers, and what their transactions are called for brokers."""

import asyncio

import pytest

from millpond import TopicPartition
from millpond.errors import Forbidden, InvalidRequest, OperationTimeout, ProducerFenced, TransactionAborted
from millpond.gateways import TransactionName
from millpond_gateway.kafka.transactions import producers as p
from millpond_gateway.kafka.transactions.producer import SEQUENCES, BatchIdentity, Code, Identity, Refused

ONE, TWO = TopicPartition("orders", 0), TopicPartition("orders", 1)


class Delegate:
    """In place of the coordinator of transactions."""

    def __init__(self, transactional_id, timeout_ms, before):
        self.timeout_ms = timeout_ms
        self.before = before
        self.name = None
        self.epoch = 0
        self.ends = []
        self.errors = []

    def add_topics(self, topics):
        """No topic is deleted here."""

    async def take(self, *, timeout):
        if self.errors:
            raise self.errors.pop(0)
        self.epoch += 1
        self.name = TransactionName(7, self.epoch)
        return self.name

    async def end(self, partitions, groups, *, commit, timeout):
        assert self.name is not None, "it was taken"
        self.ends.append((set(partitions), set(groups), commit))
        await asyncio.sleep(0)
        if self.errors:
            error = self.errors.pop(0)
            if isinstance(error, TransactionAborted | ProducerFenced):
                self.name = None
            raise error
        self.epoch += 1
        self.name = TransactionName(7, self.epoch)


class Setting:
    def __init__(self):
        self.delegates = []
        self.errors = []
        """For the next delegate."""
        self.producers = p.TransactionalProducers(self.delegate)

    def delegate(self, *arguments):
        self.delegates.append(Delegate(*arguments))
        self.delegates[-1].epoch = 100 * (len(self.delegates) - 1)
        self.delegates[-1].errors, self.errors = self.errors, []
        return self.delegates[-1]

    async def take(self, before=None, timeout_ms=60_000):
        identity = await self.producers.take("billing", timeout_ms, before)
        return identity, self.producers.find("billing", identity)


@pytest.fixture
def setting():
    return Setting()


async def refusal(call):
    with pytest.raises(Refused) as error:
        await call
    return error.value.code


async def test_each_transaction_has_a_name_and_numbers_of_its_own(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE, TWO])
    assert producer.name_of(ONE, 0) == BatchIdentity(7, 1, 0)
    assert producer.name_of(ONE, 10) == BatchIdentity(7, 1, 10)
    await producer.end(commit=True)
    await producer.add_partitions([ONE])
    assert producer.name_of(ONE, 15) == BatchIdentity(7, 2, 0)
    assert producer.name_of(ONE, 25) == BatchIdentity(7, 2, 10)
    assert producer.name_of(ONE, 15) == BatchIdentity(7, 2, 0), "a retry has the same number"


async def test_numbers_of_batches_begin_anew_after_the_last_one(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    assert producer.name_of(ONE, SEQUENCES - 5).sequence == 0
    assert producer.name_of(ONE, 5).sequence == 10


async def test_the_end_names_what_is_part_of_it(setting):
    _, producer = await setting.take()
    await producer.add_partitions([TWO])
    await producer.add_group("readers")
    assert producer.name_for_offsets("readers") == TransactionName(7, 1)
    await producer.end(commit=False)
    assert setting.delegates[0].ends == [({TWO}, {"readers"}, False)]


async def test_a_client_that_asks_again_learns_how_its_transaction_has_ended(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    await producer.end(commit=True)
    await producer.end(commit=True)
    assert await refusal(producer.end(commit=False)) is Code.INVALID_TXN_STATE
    assert len(setting.delegates[0].ends) == 1


async def test_an_unknown_outcome_is_asked_for_again(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    setting.delegates[0].errors.append(OperationTimeout(what="it", timeout=1.0))
    assert await refusal(producer.end(commit=True)) is Code.COORDINATOR_NOT_AVAILABLE
    await producer.end(commit=True)
    assert setting.delegates[0].ends == [({ONE}, set(), True)] * 2


async def test_a_fenced_producer_is_told_so_each_time_it_ends_its_transaction(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    setting.delegates[0].errors.append(ProducerFenced(producer_id=7, epoch=60))
    for commit in (True, True, False):
        assert await refusal(producer.end(commit=commit)) is Code.PRODUCER_FENCED


async def test_a_transaction_that_took_too_long_is_aborted_and_the_producer_goes_on(setting):
    identity, producer = await setting.take()
    await producer.add_partitions([ONE])
    setting.delegates[0].errors.append(TransactionAborted(transactional_id="billing", reason="late"))
    assert await refusal(producer.end(commit=True)) is Code.UNKNOWN_PRODUCER_ID
    await producer.end(commit=False)
    _, producer = await setting.take(before=identity)
    await producer.add_partitions([ONE])
    await producer.end(commit=True)


async def test_only_one_producer_has_an_id(setting):
    old, producer = await setting.take()
    await producer.add_partitions([ONE])
    new, _ = await setting.take()
    assert new != old
    with pytest.raises(Refused) as error:
        setting.producers.find("billing", old)
    assert error.value.code is Code.PRODUCER_FENCED


async def test_brokers_say_whether_a_producer_of_another_gateway_has_its_id_still(setting):
    elsewhere = Identity(7, 50)
    producer = await setting.producers.adopt("billing", elsewhere)
    assert setting.delegates[0].before == elsewhere
    await producer.add_partitions([ONE])
    await producer.end(commit=True)
    later = Identity(7, 60)
    with pytest.raises(Refused, match="UNKNOWN_PRODUCER_ID"):
        setting.producers.find("billing", later)
    setting.errors.append(ProducerFenced(producer_id=7, epoch=60))
    assert await refusal(setting.producers.take("billing", 1000, later)) is Code.PRODUCER_FENCED
    assert (await setting.producers.adopt("billing", later)).identity == later


async def test_a_producer_that_another_gateway_has_fenced_is_told_so(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    setting.delegates[0].errors.append(ProducerFenced(producer_id=7, epoch=1))
    assert await refusal(producer.end(commit=True)) is Code.PRODUCER_FENCED


async def test_nothing_begins_while_a_transaction_ends(setting):
    _, producer = await setting.take()
    await producer.add_partitions([ONE])
    ending = asyncio.create_task(producer.end(commit=True))
    await asyncio.sleep(0)
    assert await refusal(producer.add_partitions([TWO])) is Code.CONCURRENT_TRANSACTIONS
    assert await refusal(producer.end(commit=True)) is Code.CONCURRENT_TRANSACTIONS
    with pytest.raises(Refused):
        producer.name_of(ONE, 3)
    await ending


@pytest.mark.parametrize("timeout_ms", [0, -1, 15 * 60_000 + 1])
async def test_time_outs_have_bounds(setting, timeout_ms):
    assert await refusal(setting.take(timeout_ms=timeout_ms)) is Code.INVALID_TRANSACTION_TIMEOUT


async def test_what_was_not_announced_is_not_part_of_a_transaction(setting):
    identity, producer = await setting.take()
    for unknown in (lambda: producer.name_of(ONE, 0), lambda: producer.name_for_offsets("readers")):
        with pytest.raises(Refused, match="INVALID_TXN_STATE"):
            unknown()
    with pytest.raises(Refused, match="UNKNOWN_PRODUCER_ID"):
        setting.producers.find("other", identity)
    assert await refusal(setting.producers.take("", 1000, None)) is Code.INVALID_REQUEST


async def test_a_refused_id_says_why(setting):
    def delegate(*arguments):
        made = Delegate(*arguments)
        made.errors.append(Forbidden(principal="ann", operation="use", resource="the id"))
        return made

    setting.producers = p.TransactionalProducers(delegate)
    assert await refusal(setting.take()) is Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


async def test_ids_that_nobody_uses_are_forgotten(setting, monkeypatch):
    monkeypatch.setattr(p, "PRODUCERS_MAX", 2)
    identity, producer = await setting.take()
    await producer.add_partitions([ONE])
    for name in ("a", "b", "c"):
        await setting.producers.take(name, 1000, None)
    setting.producers.find("billing", identity)
    with pytest.raises(Refused, match="UNKNOWN_PRODUCER_ID"):
        setting.producers.find("a", Identity(7, 1))


async def test_a_transactional_id_that_brokers_do_not_take_ends_its_client(setting):
    """After other codes, it would ask until its time is up."""
    setting.errors = [InvalidRequest(reason="a transactional id has 1 to 249 characters")]
    assert await refusal(setting.take()) is Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
