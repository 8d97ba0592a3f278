"""The status of the whole cluster: one broker's metadata, and which brokers answer this client.

A broker's metadata are only as recent as its last contact with the controller, and do not tell which brokers
this client can reach. So all brokers are asked at the same time, and those in contact with the controller are
preferred.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView, TimedOut, TopicView, Unreached
from millpond._transport.admin.metadata import ReportedMetadata, is_behind, newest
from millpond._transport.connection.channel import NOTHING
from millpond._transport.connection.connection import DESCRIBE_SECONDS, Connection
from millpond._transport.connection.convert import broker_of, topic_of
from millpond._transport.connection.watch import METADATA
from millpond.v1.metadata_pb2 import Broker, ClusterMetadata, DescribeRequest
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    MillpondError,
    OperationTimeout,
    UnsupportedFormat,
)

ANSWER_SECONDS: Final = 2.0
"""How long a broker may take to answer a request that needs no work. A busy one may be late by a second."""


class Survey(NamedTuple):
    """The metadata of one broker, and which brokers answer."""

    topics: tuple[TopicView, ...]
    brokers: tuple[BrokerView, ...]
    controller: int | None
    told_by: int
    unheard_s: float
    """Seconds since that broker last heard from the controller."""
    current: bool
    """Whether that is within the session timeout, and this client has not seen newer metadata."""
    behind: bool
    """Whether this client has already seen newer metadata, from brokers that do not answer now."""
    silent: Mapping[int, str]
    """Brokers that did not answer, with the reason."""
    not_ready: Mapping[int, str]
    """Brokers that answered that they are starting or stopping."""
    troubles: Mapping[int, tuple[Trouble, ...]]
    """Problems that brokers report, by broker id, the most urgent first."""
    feature_level: int
    feature_level_held_by: tuple[int, ...]


class Trouble(NamedTuple):
    """A health problem that a broker reports about itself."""

    kind: str
    """A stable name for programs, such as `disk_full`."""
    text: str
    """A one-line description."""
    partitions: int
    """The number of affected partitions; 0 if the whole broker is affected."""


class _NoMetadata(NamedTuple):
    """Why a broker returned no metadata. `runs` tells whether it answered at all."""

    why: str
    runs: bool


async def survey(
    connection: Connection, deadline: Deadline, *, brief: bool = False, topics: bool = True
) -> Survey:
    """Return the cluster's metadata, and which brokers answer. Raises ClusterUnavailable if no broker
    answers.

    With `brief`, topics are left out, and the other brokers are not asked if the first to answer is in
    contact with the controller.
    """
    question = NOTHING if brief or not topics else DescribeRequest()
    told = await newest(connection, question, deadline)
    answers: Mapping[int, ClusterMetadata | _NoMetadata] = {}
    if not brief or told.metadata.out_of_touch or told.behind:
        answers = await _ask_all_brokers(connection, told.metadata, deadline)
    if told.metadata.out_of_touch:
        told = await _prefer_broker_in_contact(connection, told, answers, question, deadline)
    metadata = told.metadata
    without = {key: answer for key, answer in answers.items() if isinstance(answer, _NoMetadata)}
    responses = {key: answer for key, answer in answers.items() if isinstance(answer, ClusterMetadata)}
    return Survey(
        tuple(sorted((topic_of(topic) for topic in metadata.topics), key=lambda topic: topic.name)),
        tuple(sorted(broker_of(broker) for broker in metadata.brokers)),
        metadata.controller_id or None,
        metadata.told_by,
        metadata.unheard_ms / 1000,
        not metadata.out_of_touch and not told.behind,
        told.behind,
        {key: answer.why for key, answer in without.items() if not answer.runs},
        {key: answer.why for key, answer in without.items() if answer.runs},
        {
            key: tuple(Trouble(each.kind, each.text, each.partitions) for each in answer.troubles)
            for key, answer in responses.items()
            if answer.troubles
        },
        metadata.current_feature_level,
        tuple(sorted(key for key, answer in responses.items() if answer.holds_feature_level)),
    )


async def _ask_all_brokers(
    connection: Connection, told: ClusterMetadata, deadline: Deadline
) -> dict[int, ClusterMetadata | _NoMetadata]:
    """Ask all brokers at the same time, so that several hanging ones cost no more time than one."""
    seconds = min(ANSWER_SECONDS, connection.left_s(deadline))
    async with asyncio.TaskGroup() as group:
        asked = {
            broker.id: group.create_task(_ask_broker(connection, broker, told.cluster_id, seconds))
            for broker in told.brokers
        }
    connection.check()  # if it was closed meanwhile, missing answers say nothing about the brokers
    return {key: task.result() for key, task in asked.items()}


async def _ask_broker(
    connection: Connection, broker: Broker, cluster_id: bytes, seconds: float
) -> ClusterMetadata | _NoMetadata:
    """Ask one broker. Raises no MillpondError, which would cancel the requests to the others."""
    try:
        answer: ClusterMetadata = await connection.detours.ask(
            connection.link_to(broker.id, broker.address), METADATA, "Describe", NOTHING, seconds
        )
    except ClusterUnavailable as error:
        why = ", ".join(error.tried.values())
        has_timed_out = any(isinstance(each, TimedOut) for each in error.tried.values())
        return _NoMetadata(TimedOut(why) if has_timed_out else why, runs=False)
    except OperationTimeout:
        return _NoMetadata(TimedOut(f"no answer within {seconds:g} s"), runs=False)
    except UnsupportedFormat as error:  # something other than a broker answers there
        return _NoMetadata(str(error), runs=False)
    except BrokerNotReady as error:
        return _NoMetadata(error.reason, runs=True)
    except MillpondError as error:  # a refusal is an answer
        return _NoMetadata(str(error), runs=True)
    if answer.cluster_id != cluster_id:
        return _NoMetadata(Unreached.OTHER_CLUSTER.value, runs=False)
    if answer.told_by != broker.id:
        return _NoMetadata(f"broker {answer.told_by} answers there", runs=False)
    return answer


async def _prefer_broker_in_contact(
    connection: Connection,
    told: ReportedMetadata,
    answers: Mapping[int, ClusterMetadata | _NoMetadata],
    question: DescribeRequest,
    deadline: Deadline,
) -> ReportedMetadata:
    """Return the metadata of a broker in contact with the controller, or `told` if there is none."""
    addresses = {broker.id: broker.address for broker in told.metadata.brokers}
    for key, answer in answers.items():
        if isinstance(answer, _NoMetadata) or answer.out_of_touch:
            continue
        seconds = min(DESCRIBE_SECONDS, connection.left_s(deadline))
        try:
            other: ClusterMetadata = await connection.detours.ask(
                connection.link_to(key, addresses[key]), METADATA, "Describe", question, seconds
            )
        except MillpondError:
            connection.check()
            continue
        if not other.out_of_touch and other.version >= told.metadata.version:
            return ReportedMetadata(other, told.behind and is_behind(connection, other))
    return told
