"""Streams borrow memory before they read bulk requests (rule 80)."""

import asyncio

from millpond._platform.memory_budget import MemoryBudget
from millpond_broker.serving.bulk_queue import BULK_BYTES
from millpond_broker.serving.receive_memory import EXPECTED_BYTES, LAPSE_SECONDS, Loan
from tests.sim.loop import SimLoop, simulated


def with_arriving_requests(test):
    """Run a test with five streams that have begun to receive a bulk request, and memory for two."""

    async def main():
        memory = MemoryBudget(2 * EXPECTED_BYTES)
        loans = [Loan(memory) for _ in range(5)]
        for loan in loans:
            loan.note_part(BULK_BYTES)
        assert reading(loans) == [0, 1]
        await test(memory, loans)
        for loan in loans:
            loan.close()
        assert (memory.size_bytes, len(memory.line)) == (0, 0)

    def run():
        with simulated(SimLoop()) as loop:
            loop.run_for(main(), 10)

    return run


def reading(loans):
    return [number for number, loan in enumerate(loans) if loan.may_read()]


@with_arriving_requests
async def test_a_request_keeps_its_memory_until_it_is_appended_and_its_stream_then_goes_last(memory, loans):
    loans[0].note_request(EXPECTED_BYTES)
    assert list(memory.line) == loans[2:]
    assert not loans[0].may_read()
    assert list(memory.line) == [*loans[3:], loans[0]]
    await loans[2].wait()


@with_arriving_requests
async def test_small_requests_pass_the_line(memory, loans):
    small = Loan(memory)
    small.note_part(BULK_BYTES - 1)
    assert small.may_read()
    small.note_request(BULK_BYTES - 1)
    assert reading([*loans, small]) == [0, 1, 5]


@with_arriving_requests
async def test_a_client_that_stalls_within_a_request_lets_the_next_one_read(memory, loans):
    await asyncio.sleep(0.75 * LAPSE_SECONDS)
    loans[0].note_part(2 * BULK_BYTES)
    await asyncio.sleep(0.5 * LAPSE_SECONDS)
    assert (reading(loans), memory.size_bytes) == ([0, 1, 2], 2 * EXPECTED_BYTES)


@with_arriving_requests
async def test_a_stream_that_has_been_idle_frees_its_buffer_and_borrows_again(memory, loans):
    freed = []
    loans[0].on_idle = lambda: freed.append(0)
    loans[0].note_request(BULK_BYTES)
    loans[0].may_read()
    await asyncio.sleep(10 * LAPSE_SECONDS)
    assert (freed, memory.size_bytes) == ([0], 0)
    for loan in (loans[1], loans[2], loans[0]):
        loan.note_part(EXPECTED_BYTES)
    assert not loans[0].may_read()


@with_arriving_requests
async def test_a_stream_that_ends_leaves_its_memory_to_the_next(memory, loans):
    loans[2].close()
    loans[0].close()
    assert (loans[3].may_read(), list(memory.line)) == (True, [loans[4]])
