"""DescribeLogDirs: the sizes of partitions, which consoles and monitors show.

Each gateway reports one directory, with the partitions that it serves, so the sum over all gateways counts
each partition once. The size is that of the leader's log.

kafka-python 2.3 knows only version 0 of this request, and so raises `IncompatibleBrokerVersion`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from millpond import TopicPartition
from millpond.errors import MillpondError
from millpond.gateways import ClusterView, Question, ask_offsets, is_reserved_name, view_of
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.protocol.errors import NONE
from millpond_gateway.kafka.protocol.messages import NO_TIME

DIRECTORY: Final = "/millpond"
ANSWER_SECONDS: Final = 5.0
"""How long the leaders may take to answer."""


async def describe_log_dirs(call: KafkaCall) -> Any:
    """DescribeLogDirs: partitions that do not exist are left out, as Kafka does."""
    types = call.types
    client = await call.caller.cluster.client()
    questions = list(_questions(call, view_of(client)))
    topics: dict[str, list[Any]] = {}
    for key, found in (await ask_offsets(client, questions, ANSWER_SECONDS)).items():
        if isinstance(found, MillpondError):
            call.gateway.refusals.warn(f"DescribeLogDirs of {call.caller} lacks topic {key.topic!r}: {found}")
            continue
        topics.setdefault(key.topic, []).append(
            types.DescribeLogDirsPartition(
                partition_index=key.partition,
                partition_size=found.size_bytes,
                offset_lag=0,
                is_future_key=False,
            )
        )
    directory = types.DescribeLogDirsResult(
        error_code=NONE,
        log_dir=DIRECTORY,
        topics=tuple(
            types.DescribeLogDirsTopic(name=name, partitions=tuple(parts)) for name, parts in topics.items()
        ),
    )
    return types.DescribeLogDirsResponse(throttle_time=NO_TIME, error_code=NONE, results=(directory,))


def _questions(call: KafkaCall, view: ClusterView) -> Iterator[Question]:
    """Yield a question for each requested partition that this gateway serves."""
    peers = call.gateway.peers
    asked = call.request.topics
    wanted = {TopicPartition(each.topic, number) for each in asked or () for number in each.partitions}
    for name, topic in sorted(view.topics.items()):
        for number in range(len(topic.partitions)):
            is_wanted = not is_reserved_name(name) if asked is None else (name, number) in wanted
            if is_wanted and peers.owns("partition", name, number):
                yield Question(topic, number, is_uncommitted=True, with_size=True)
