"""Timedeltas in place of seconds, on a real broker."""

from __future__ import annotations

from datetime import timedelta

from millpond import Backoff
from millpond.testing import LocalCluster

MINUTE = timedelta(minutes=1)


def test_a_program_gives_all_its_durations_as_timedeltas(millpond_cluster: LocalCluster, millpond_topic: str):
    topic = millpond_topic
    with millpond_cluster.sync_client(timeout=MINUTE, stats_interval=MINUTE) as client:
        client.admin.create_topic(topic, partitions=1, timeout=MINUTE)
        settings = client.admin.alter_queue(topic, "g", retries=3, lease=MINUTE, ttl=60 * MINUTE).settings
        assert (settings.retries, settings.lease, settings.ttl) == ((5, 15, 60), 60, 3600)
        retries = Backoff(MINUTE, maximum=2 * MINUTE, total=5 * MINUTE)
        assert client.admin.alter_queue(topic, "g", retries=retries).settings.retries == (60, 120, 120)

        producer = client.producer(linger=timedelta(milliseconds=1), delivery_timeout=MINUTE)
        producer.send(topic, b"a", ttl=60 * MINUTE, timeout=MINUTE)
        producer.enqueue(topic, b"b", timeout=MINUTE).result(MINUTE)
        producer.flush(MINUTE)
        producer.close(MINUTE)
        with client.producer(transactional_id=topic, transaction_timeout=MINUTE) as producer:
            with producer.transaction(timeout=MINUTE):
                producer.send_many(topic, [b"c"], ttl=MINUTE, timeout=MINUTE)
            assert not producer.cancel(topic, "none", timeout=MINUTE)

        times = {"session_timeout": MINUTE, "commit_interval": MINUTE, "trouble_timeout": MINUTE}
        consumer = client.consumer(topic, group=f"{topic}-readers", start="beginning", **times)
        assert consumer.poll(1, MINUTE)[0].value == b"a"
        consumer.commit(timeout=MINUTE)
        consumer.close(MINUTE)

        worker = client.worker(topic, group="g", retries=0, time_limit=MINUTE)
        (message,) = worker.poll(1, MINUTE)
        assert message.is_last_attempt
        message.ack().result(MINUTE)
        worker.close(MINUTE)
