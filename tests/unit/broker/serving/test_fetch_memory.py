"""The line of fetch streams at the broker's bound, in virtual time."""

import asyncio

from millpond_broker.serving.fetch_memory import KEPT_SECONDS_MAX, SCARCE_CHUNK_BYTES, FetchMemory, Share
from tests.sim.loop import SimLoop, simulated

MIB = 1 << 20


def outcome(seconds_of_readers, seconds):
    """Readers need so long for each batch of 1 MiB, of which 8 fit. Their batches, and who was ended."""
    memory, batches, ended = FetchMemory(8 * MIB), [0] * len(seconds_of_readers), []

    async def read(number, takes_s):
        woken, task = asyncio.Event(), asyncio.current_task()

        def give_up():
            ended.append(number)
            memory.leave(share)
            task.cancel()

        share = Share(woken.set, give_up)
        while True:
            while not (room := memory.room(share, MIB)):
                await woken.wait()
                woken.clear()
            assert room == (MIB if memory.size_bytes <= 4 * MIB else SCARCE_CHUNK_BYTES)
            memory.hold(share, MIB)
            assert memory.size_bytes <= 8 * MIB
            await asyncio.sleep(takes_s)
            batches[number] += 1
            memory.hold(share, 0)

    async def main():
        async with asyncio.TaskGroup() as group:
            readers = [group.create_task(read(*each)) for each in enumerate(seconds_of_readers)]
            await asyncio.sleep(seconds)
            for reader in readers:
                reader.cancel()

    with simulated(SimLoop()) as loop:
        loop.run_for(main(), 1000)
    return batches, ended


def test_many_slow_readers_take_turns_and_none_is_ended():
    batches, ended = outcome([0.5] * 40, 10.2)
    assert (set(batches), ended) == ({4}, [])


def test_stalled_readers_are_ended_only_for_others():
    assert outcome([999] * 8, 100)[1] == []
    batches, ended = outcome([999] * 8 + [0.5], 2.2)
    assert (batches[-1], ended) == (2, [0, 1, 2, 3])


def test_stalled_readers_do_not_leave_the_others_a_trickle_for_ever():
    assert outcome([999] * 7 + [0.5] * 3, KEPT_SECONDS_MAX + 2)[1] == list(range(7))
    assert outcome([999] * 5 + [0.5], KEPT_SECONDS_MAX + 2)[1] == list(range(5)), "also without a line"
