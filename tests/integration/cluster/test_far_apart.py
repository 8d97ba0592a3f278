"""Three real brokers in three regions."""

from tests.support.cluster import controller_of, healed
from tests.support.network import NetworkedCluster


async def test_brokers_that_are_150_ms_apart_start_replicate_and_outlive_their_controller(tmp_path):
    cluster = NetworkedCluster(3, tmp_path)
    cluster.network.delay_seconds = 0.15
    with cluster.network:
        async with cluster, cluster.client(timeout=60.0) as client, client.producer() as producer:
            await client.admin.create_topic("orders", partitions=3)
            await healed(client)
            cluster.kill(await controller_of(client) - 1)
            for partition in range(3):
                await producer.send("orders", b"paid", partition=partition)
            async with client.consumer("orders", stop="end") as consumer:
                assert [record.value async for record in consumer] == [b"paid"] * 3
