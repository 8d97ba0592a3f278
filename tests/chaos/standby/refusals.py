"""What each kind of client sees of a cluster that takes no writes: a standby, a closed and a retired one."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from typing import Final

from millpond._transport.backup import standby as calls
from millpond.client import Client
from millpond.errors import ClusterReadOnly
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.chaos.standby.operating import WORKER, Program, ask, mirror_command, operating
from tests.support import gateway
from tests.support.waiting import block_until

ANSWER_SECONDS_MAX: Final = 20.0
"""Less than the time-out of any of the clients, which a refusal must not wait for."""
WORKER_LINES_MAX: Final = 10
WORDS: Final = {"standby": "is a standby", "closed": "its work is moving", "retired": "is retired"}
"""What the refusal of each role says."""


def _send(cluster: LocalCluster) -> None:
    with cluster.sync_client() as client, client.producer() as producer:
        producer.send("events", b"refused")


def _enqueue(cluster: LocalCluster) -> None:
    with closing(App("shop", bootstrap=cluster.bootstrap)) as app:
        app.task(name="ship")(lambda order: None).enqueue("order")


def _raised(work: Callable[[LocalCluster], None], cluster: LocalCluster) -> str:
    try:
        work(cluster)
    except ClusterReadOnly as error:
        return str(error)
    return "no error"


def _post(served: gateway.Gateway) -> str:
    answer = served.call("POST", "/v1/topics/events/messages", [{"value": "refused"}])
    assert 400 <= answer.status < 500, "callers repeat a request after any other error"
    return f"{answer.status} {answer.error['code']}: {answer.error['message']}"


def _produce(served: gateway.Gateway, *, is_idempotent: bool) -> str:
    from confluent_kafka import Producer  # noqa: PLC0415 - it may not be installed

    errors = []
    config = {"bootstrap.servers": served.ready["kafka"], "enable.idempotence": is_idempotent, "log_level": 0}
    producer = Producer(config)
    producer.produce("events", b"refused", on_delivery=lambda error, _: errors.append(error))
    producer.flush(ANSWER_SECONDS_MAX)
    return str(errors[0]) if errors else "no answer"


def _wrong_answers(cluster: LocalCluster, role: str) -> Iterator[str]:
    with gateway.running(cluster.bootstrap, "--kafka", "127.0.0.1:0") as served:
        clients = {
            "a producer": (partial(_raised, _send, cluster), WORDS[role]),
            "enqueue": (partial(_raised, _enqueue, cluster), WORDS[role]),
            "HTTP": (partial(_post, served), WORDS[role]),
        }
        if find_spec("confluent_kafka"):
            clients["Kafka"] = partial(_produce, served, is_idempotent=False), "POLICY_VIOLATION"
            clients["idempotent Kafka"] = partial(_produce, served, is_idempotent=True), "POLICY_VIOLATION"
        for name, (write, expected) in clients.items():
            began = time.monotonic()
            said = write()
            took_s = time.monotonic() - began
            print(f"{role}: {name}, after {took_s:.1f} s: {said}")
            if expected not in said or took_s > ANSWER_SECONDS_MAX:
                yield f"{role}: {name} got no clear refusal"


def _wrong_end(worker: Program, role: str) -> Iterator[str]:
    status = worker.status()
    lines = worker.output.splitlines()
    print(f"{role}: a worker, with the status {status} and {len(lines)} lines:", *lines[-1:])
    is_clear = WORDS[role] in worker.output and len(lines) <= WORKER_LINES_MAX
    if not (status and is_clear):
        yield f"{role}: a worker has not ended with a clear refusal: {worker.output[-2000:]}"


def refusals(brokers: int) -> list[str]:
    async def close(client: Client) -> None:
        """Leave the source as a drain does that is killed before its last moment."""
        role = await calls.read_role(client.connection)
        successor = {"other_id": west_id, "other_address": west.bootstrap}
        role = await calls.set_role(client.connection, role, role="draining", **successor)
        await calls.set_role(client.connection, role, role="closed")

    with LocalCluster(brokers) as east, LocalCluster(brokers) as west, operating() as operator:
        west_id = ask(west, lambda client: calls.read_role(client.connection)).cluster_id
        ask(east, lambda client: client.admin.create_topic("events", partitions=1))
        worker = operator.start(east, *WORKER)
        _enqueue(east)
        block_until(operator.notes)
        operator.start_mirror(east, west)
        wrong = [*_wrong_answers(west, "standby"), *_wrong_end(operator.start(west, *WORKER), "standby")]

        ask(east, close)
        wrong += [*_wrong_answers(east, "closed"), *_wrong_end(operator.start(east, *WORKER), "closed")]
        if worker.process.poll() is not None:
            wrong.append(f"closed: the running worker has not waited: {worker.output[-500:]}")

        mirror_command(west, "promote", "--drain")
        wrong += [*_wrong_answers(east, "retired"), *_wrong_end(operator.start(east, *WORKER), "retired")]
        return [*wrong, *_wrong_end(worker, "retired")]
