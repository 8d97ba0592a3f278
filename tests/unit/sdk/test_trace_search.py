"""`admin.trace` searches for a key backwards from the end of a partition."""

from tests.sim.cluster.script import play

RECORDS = 2000


def test_a_recent_key_is_found_with_a_short_read_and_an_old_one_in_further_steps(monkeypatch):
    starts = []

    async def story(_world, client):
        await client.admin.create_topic("t", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("t", [b""] * RECORDS, keys=[b"%d" % each for each in range(RECORDS)])
        search = type(client.admin)._find_last_in_range

        def recording(admin, partition, key, start, *rest):
            starts.append(start)
            return search(admin, partition, key, start, *rest)

        monkeypatch.setattr(type(client.admin), "_find_last_in_range", recording)
        assert (await client.admin.trace("t", key=str(RECORDS - 1))).offset == RECORDS - 1
        (start,) = starts
        assert RECORDS - start <= 500
        for offset in (start, start - 1, 0):
            assert (await client.admin.trace("t", key=str(offset))).offset == offset

    play(story, brokers=1, voters=1)
