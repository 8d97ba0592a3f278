"""The caller's thread leaves the state of the client's event loop alone."""

import millpond.sync
from millpond.serde import Avro
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost

PAYMENT = {"type": "record", "name": "Payment", "fields": [{"name": "cents", "type": "long"}]}


def test_a_schema_serializer_opens_no_channel_that_the_loop_would_use():
    with LocalCluster() as cluster, millpond.sync.connect(localhost(cluster)) as client:
        client.admin.create_topic("payments", partitions=1)
        payments = Avro(client, PAYMENT, register=True)
        with client.producer(value_serializer=payments, delivery_timeout=10) as producer:
            producer.send("payments", {"cents": 5})
        with client.consumer("payments", value_deserializer=payments, stop="end") as consumer:
            assert [record.value for record in consumer] == [{"cents": 5}]
