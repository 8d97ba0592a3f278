"""Calls with which leaders select a queue's messages, and list, count or change them (rule Q27)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from millpond._core.backoff import Deadline
from millpond._transport.admin.work import STATE_NUMBERS, Listed, ask_leaders, listed_of, queue_request_fields
from millpond._transport.connection.connection import Connection
from millpond.v1 import queues_pb2 as pb
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection

PAGE: Final = 10_000
"""The most messages that one request lists."""

Action = Literal["purge", "retry", "skip"]
_ACTIONS: Final = {"purge": pb.WORK_ACTION_PURGE, "retry": pb.WORK_ACTION_RETRY, "skip": pb.WORK_ACTION_SKIP}


class Counted(NamedTuple):
    by_state: Counter[str]
    reasons: Counter[str]
    oldest: dict[TopicPartition, int]
    """The first unsettled offset of each partition that has one."""


async def list_selected(
    connection: Connection, group: str, selections: Mapping[TopicPartition, Selection], deadline: Deadline
) -> dict[TopicPartition, list[Listed]]:
    """Return each partition's first messages, up to its limit. A selection without keys has one state."""
    found = {key: list[Listed]() for key in selections}
    left = _with_keys(selections)
    while left:
        sizes = {key: min(PAGE, (it.limit or OFFSET_MAX) - len(found[key])) for key, it in left.items()}
        requests = {
            key: _request(connection, group, key, it._replace(limit=sizes[key])) for key, it in left.items()
        }
        for key, response in (await ask_leaders(connection, "Select", requests, deadline)).items():
            found[key] += map(listed_of, response.messages)
            if len(response.messages) < sizes[key] or len(found[key]) == left[key].limit:
                del left[key]
            else:
                left[key] = left[key]._replace(start=found[key][-1].offset + 1)
    return found


async def count_selected(
    connection: Connection, group: str, selections: Mapping[TopicPartition, Selection], deadline: Deadline
) -> Counted:
    requests = {
        key: _request(connection, group, key, it._replace(limit=0))
        for key, it in _with_keys(selections).items()
    }
    counted = Counted(Counter(), Counter(), {})
    for key, response in (await ask_leaders(connection, "Select", requests, deadline)).items():
        counted.by_state.update({name: response.counts.get(it, 0) for name, it in STATE_NUMBERS.items()})
        counted.reasons.update(dict(response.reasons))
        if response.HasField("oldest_offset"):
            counted.oldest[key] = response.oldest_offset
    return counted


async def change_selected(
    connection: Connection,
    group: str,
    selections: Mapping[TopicPartition, Selection],
    action: Action,
    deadline: Deadline,
) -> int:
    """Return how many messages have changed."""
    requests = {
        key: pb.ChangeSelectedRequest(
            selection=_request(connection, group, key, it),
            action=_ACTIONS[action],
            leader_epoch=it.leader_epoch,
        )
        for key, it in _with_keys(selections).items()
    }
    # A repeated request would not count what the first has changed, so a large backlog gets time.
    attempt_s = connection.left_s(deadline) / 2
    responses = await ask_leaders(connection, "ChangeSelected", requests, deadline, attempt_s=attempt_s)
    return sum(response.changed for response in responses.values())


def _with_keys(selections: Mapping[TopicPartition, Selection]) -> dict[TopicPartition, Selection]:
    """Leave out the selections of no key, since a request without keys selects every key."""
    return {key: it for key, it in selections.items() if it.keys is None or it.keys}


def _request(connection: Connection, group: str, key: TopicPartition, of: Selection) -> pb.SelectWorkRequest:
    return pb.SelectWorkRequest(
        **queue_request_fields(connection, group, key),
        states=[STATE_NUMBERS[state] for state in of.states],
        start=of.start,
        end=of.end,
        keys=sorted(of.keys or ()),
        reason=of.reason,
        only_blocking=of.only_blocking,
        only_failed=of.only_failed,
        own_letters=bool(of.dead_letters_of),
        origin=of.origin and pb.MessageOrigin(partition=of.origin[0], offset=of.origin[1]),
        limit=min(of.limit or 0, 2**32 - 1),
    )
