"""Order and rejection are the same whether a batch is appended alone, or coalesced with others (rule 75)."""

import asyncio

import pytest

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.metadata.commands import CreateTopic
from millpond_broker.core.replication.leader import Acks
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.replication.append_coalescer import BATCH_BYTES_MAX
from millpond_broker.replication.partition import Partition
from millpond_broker.serving.produce import ProduceSession
from millpond_broker.serving.produce_admission import Batch
from millpond_broker.serving.produce_backlog import Backlog, ProduceLimits
from millpond_broker.system import SystemClock
from tests.support.builders.storage import batch
from tests.support.fakes.brokers import TOPIC, brokers

pytestmark = [pytest.mark.virtual_time, pytest.mark.parametrize("path", ["single", "coalesced"])]


async def produce(path, streams):
    """Send each stream's values as batches of one. Return the errors, and the values in the log."""
    async with brokers() as cluster:
        cluster.propose(CreateTopic(TOPIC, "t", 1, 1, (), ((1,),)))
        await cluster.led()
        node, clock = cluster.nodes[1], SystemClock()
        backlog = Backlog(ProduceLimits(stream_bytes_max=1 << 20, total_bytes_max=1 << 20), clock, print)
        sessions = []
        for values in streams:
            session = ProduceSession(node.partitions, backlog, clock, BrokerMetrics(), lambda *_: None)
            session.has_depth = lambda _topic_id: False
            sessions.append(session)
            for number, value in enumerate(values):
                session.offer([Batch(number, TOPIC, 0, bytes(batch(value).data))], Acks.ALL)
                if path == "single":
                    await asyncio.sleep(1)
        assert any(node.partitions.coalescer._gathered.values()) == (path == "coalesced")
        await asyncio.sleep(1)
        errors = [result.error for session in sessions for result in session.take() if result.error]
        return errors, cluster.values(node)


async def test_a_rule_that_is_added_in_one_place_rejects_every_bad_batch(path, monkeypatch):
    check = Partition._check_batch

    def with_new_rule(partition, data, *arguments):
        if data.endswith(b"bad"):
            raise InvalidRequest(reason="a new rule")
        return check(partition, data, *arguments)

    monkeypatch.setattr(Partition, "_check_batch", with_new_rule)
    errors, values = await produce(path, [[b"good"], [b"bad"]] * 80)
    assert [type(error) for error in errors] == [InvalidRequest] * 80
    assert values == [b"good"] * 80


@pytest.mark.parametrize("second", [b"small", bytes(BATCH_BYTES_MAX + 1)], ids=["small", "large"])
async def test_no_batch_overtakes_an_earlier_one_of_its_stream(path, second):
    errors, values = await produce(path, [[b"other"], [b"first", second], [b"last"]])
    assert (errors, values) == ([], [b"other", b"first", second, b"last"])
