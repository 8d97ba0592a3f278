"""`millpond trace` and `millpond traces` against a real broker."""

from __future__ import annotations

from millpond.tracing import Tracing
from tests.support.waiting import block_until


def test_a_message_that_died_is_found_with_its_reason_and_its_recorded_steps(cli, cluster):
    topic = cli.topic()
    with cluster.sync_client(tracing=Tracing(sample=1.0)) as client:
        with client.producer() as producer:
            producer.send(topic, b"to nobody", key=b"customer-7", partition=0)
        with client.worker(topic, group="mailers") as worker:
            next(iter(worker)).reject("no such address").result()
        block_until(
            lambda: any(
                {"publish", "deliver", "process"} <= {span.name for span in trace.spans}
                for trace in client.admin.list_traces(topic=topic)
            )
        )  # spans are exported in the background
    told = cli.text("trace", topic, "--key", "customer-7")
    assert f"{topic}-0-0" in told
    assert ["mailers", "dead"] in [line.split()[:2] for line in told.splitlines()]
    assert "no such address" in told
    (row,) = cli.text("traces", "--topic", topic, "--status", "error").splitlines()[1:]
    assert {"publish", "deliver", "process"} <= {*row.split()}
    assert "process" in cli.text("traces", row.split()[0])
