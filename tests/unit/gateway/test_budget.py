"""All clients of a gateway borrow from one budget, and none of them waits for ever."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

from millpond.errors import ClientClosed
from millpond_gateway.kafka.handlers import read_ahead
from millpond_gateway.kafka.handlers.read_ahead import ReadAhead
from millpond_gateway.shared.budget import ALLOWANCE_BYTES, TURN_BYTES, Budget, Loan, Share, Turn
from millpond_gateway.shared.tasks import Background

MIB = 1 << 20


def test_loans_are_granted_in_order_and_those_within_the_allowance_never_wait():
    budget = Budget(10 * MIB)
    holder, large, medium, small = (Loan(budget) for _ in range(4))
    for loan, size in (holder, 8 * MIB), (large, 9 * MIB), (medium, MIB), (small, ALLOWANCE_BYTES):
        loan.resize(0, wanted=size)
    assert [each.size for each in (large, medium, small)] == [0, 0, ALLOWANCE_BYTES]
    holder.resize(0)
    assert (large.size, medium.size, budget.size_bytes) == (9 * MIB, MIB, 10 * MIB)


def test_if_all_borrowers_wait_for_more_only_one_at_a_time_exceeds_the_limit():
    budget = Budget(9 * MIB)
    loans = [Loan(budget) for _ in range(3)]
    for loan in loans:
        loan.resize(3 * MIB)
    for loan in loans:
        loan.resize(3 * MIB, wanted=8 * MIB)
    assert [each.size // MIB for each in loans] == [8, 3, 3]
    loans[0].resize(0)
    assert [each.size // MIB for each in loans] == [0, 8, 3]


async def test_a_writer_does_not_wait_behind_readers_and_cancelled_readers_hold_nothing():
    budget = Budget(4 * TURN_BYTES)
    turns = [Turn(budget) for _ in range(10)]
    taking = [asyncio.create_task(each.take()) for each in turns]
    await asyncio.sleep(0)
    writer = Loan(budget)
    await writer.grow(2 * TURN_BYTES)
    assert sum(each.is_held for each in turns) == 2
    writer.resize(4 * TURN_BYTES)
    for turn in turns:
        turn.give_back()
    await asyncio.sleep(0)
    for task in taking:
        task.cancel()
    await asyncio.wait(taking)
    writer.resize(0)
    assert (budget.size_bytes, budget.is_crowded, budget.turns.locked()) == (0, False, False)


def loans_of(budget: Budget, share: Share, count: int) -> list[Loan]:
    loans = [Loan(budget) for _ in range(count)]
    for loan in loans:
        loan.charge_to(share)
    return loans


def test_a_credential_that_has_used_its_share_keeps_nobody_else_waiting():
    budget, share = Budget(16 * MIB), Share(4 * MIB)
    uploads = loans_of(budget, share, 4)
    (other,) = loans_of(budget, Share(4 * MIB), 1)
    for loan in (*uploads, other):
        loan.resize(0, wanted=6 * MIB)
    assert [each.size // MIB for each in (*uploads, other)] == [6, 0, 0, 0, 6]
    assert (budget.is_crowded, uploads[0].is_crowded, other.is_crowded) == (False, True, False)
    for loan in (*uploads, other):
        assert loan.size == 6 * MIB
        loan.resize(0)
    assert (budget.size_bytes, budget.parked_bytes, share.size_bytes) == (0, 0, 0)


def test_loans_that_wait_for_their_shares_and_for_the_budget_all_get_their_turn():
    budget = Budget(8 * MIB)
    waiting = [loan for _ in range(2) for loan in loans_of(budget, Share(4 * MIB), 2)]
    for wanted in (0, 7 * MIB):
        for loan in waiting:
            loan.resize(2 * MIB, wanted=wanted)
    while waiting:
        (served,) = (loan for loan in waiting if loan.size == 7 * MIB)
        waiting.remove(served)
        served.resize(0)
    assert (budget.size_bytes, budget.parked_bytes) == (0, 0)


class Reader:
    """Stands for the streams of a Kafka client."""

    def __init__(self, opened, *, buffer_bytes, **_):
        self.buffer_bytes, self.closed = buffer_bytes, asyncio.Event()
        opened.append(self)

    async def close(self):
        self.closed.set()


async def test_kafka_clients_on_a_backlog_take_turns_and_one_that_keeps_up_needs_none(monkeypatch):
    monkeypatch.setattr(read_ahead, "batch_reader", Reader)
    monkeypatch.setattr(read_ahead, "PATIENCE_SECONDS", 0.001)
    opened, large_counts = [], []

    async def fetch(ahead, *, is_polling=False):
        async def read(reader, _wait_s):
            await asyncio.sleep(0)
            still_open = [each for each in opened if not each.closed.is_set()]
            large_counts.append(sum(each.buffer_bytes > ALLOWANCE_BYTES for each in still_open))
            if is_polling and reader.buffer_bytes > ALLOWANCE_BYTES:
                await reader.closed.wait()
                raise ClientClosed(what="reader")
            return reader.buffer_bytes

        return await ahead.read(opened, read, wait_s=30, is_uncommitted=False, rack="")

    budget = Budget(2 * TURN_BYTES)
    async with Background() as background:
        with ExitStack() as leaving:
            gateway = SimpleNamespace(background=background, budget=budget)
            caller = SimpleNamespace(gateway=gateway, on_leaving=leaving.callback)
            first, *others = clients = [ReadAhead(caller) for _ in range(10)]
            for each in clients:
                each.record_response(MIB, has_more=True)
            assert await fetch(first) == read_ahead.BUFFER_BYTES
            first.record_response(MIB, has_more=False)
            polled, *sizes = await asyncio.gather(fetch(first, is_polling=True), *map(fetch, others))
    assert (polled, min(sizes) > ALLOWANCE_BYTES, max(large_counts)) == (ALLOWANCE_BYTES, True, 1)
    assert budget.size_bytes == 0
    assert all(each.closed.is_set() for each in opened)
