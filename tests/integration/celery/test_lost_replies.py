"""After an unclean election, temporary queues get the replies that have the offsets of lost ones (rule 3)."""

import pytest
from celery.backends.rpc import RPCBackend
from kombu import Connection, Producer, Queue

import millpond.celery
import millpond.sync
from millpond.celery import _replies
from millpond.celery.session import session_of
from millpond.testing import LocalCluster
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.proofs


def payloads(queue):
    return [message.payload for message in iter(queue.get, None)]


def test_replies_at_the_offsets_of_lost_ones_are_neither_skipped_nor_displaced():
    """All cases share one election, which takes several seconds."""
    with (
        LocalCluster(brokers=3) as cluster,
        millpond.sync.connect(cluster.bootstrap, timeout=60) as client,
        Connection(f"millpond://{cluster.bootstrap}/shop", connect_timeout=WAIT_SECONDS) as connection,
    ):
        session = session_of(connection.transport.address)
        topic = session.address.exchange_topic("")
        client.admin.create_topic(topic, partitions=1, replicas=2, min_insync=1)
        results = RPCBackend.Queue("results", auto_delete=True)(connection.default_channel)
        temporary = Queue("temporary", auto_delete=True, exclusive=True, durable=False)(
            connection.default_channel
        )
        results.declare()
        temporary.declare()

        def partition():
            return client.admin.describe_topic(topic).partitions[0]

        def reply(value):
            for name in ("results", "temporary"):
                Producer(connection).publish(value, routing_key=name)

        leader = partition().leader
        (follower,) = set(partition().replicas) - {leader}
        cluster.kill(follower - 1)
        reply("lost")
        assert payloads(temporary) == ["lost"]
        looked_at = block_until(results.get)

        cluster.kill(leader - 1)
        cluster.restart(follower - 1)
        block_until(lambda: partition().leader is None, "the leader is missed")
        client.admin.elect_leaders(topic, unclean=True)
        reply("new")
        assert payloads(temporary) == ["new"]

        block_until(lambda: _replies.replies_of(session)._results, "the new result is kept")
        looked_at.requeue()
        assert payloads(results) == ["lost", "new"]
        millpond.celery.disconnect()
