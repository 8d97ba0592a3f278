"""The scripted broker as a coordinator: the state machine of real ones, with a log that commits at once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Any

import grpc

from millpond.v1 import groups_pb2
from millpond.wire.errors import MillpondError
from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.events import Assigned, Released, Revoked
from millpond_broker.core.groups.sessions import Sessions
from millpond_broker.core.groups.state import Position
from tests.support.fakes.group_host import Host
from tests.support.fakes.leader import TOPIC_ID
from tests.support.scripted_broker import ScriptedBroker, detail_of

Partition = tuple[str, int]
TICK_SECONDS = 0.02


class ScriptedCoordinator(ScriptedBroker):
    """Coordinates every group. Sessions go by the event loop's clock."""

    def __init__(self, *, partitions: int = 1) -> None:
        super().__init__(partitions=partitions)
        self.coordinator = Host()
        self.is_deaf = False
        """Heartbeats get no answer."""
        self.commits: list[tuple[str, dict[int, int]]] = []
        """What was stored: member and offsets."""
        self._told: dict[str, asyncio.Queue[groups_pb2.MemberResponse | None]] = {}
        self._ticking: asyncio.Task[None] | None = None

    def _more_services(self) -> dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]]:
        join = grpc.stream_stream_rpc_method_handler(
            self._join, groups_pb2.MemberRequest.FromString, groups_pb2.MemberResponse.SerializeToString
        )
        return {"GroupService": {"Join": join}}

    async def start(self) -> None:
        await super().start()
        self.sessions = Sessions(self.coordinator.machine.state, self._now_ms)
        self._ticking = asyncio.create_task(self._tick(), name="ticking")

    async def stop(self) -> None:
        if self._ticking is not None:
            self._ticking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._ticking
            self._ticking = None
        await super().stop()

    def break_members(self) -> None:
        """End the stream of every member."""
        for told in self._told.values():
            told.put_nowait(None)

    def drop_members(self, group: str = "g") -> None:
        """As if their sessions had ended."""
        self.coordinator.ask(r.Leave(group, list(self.coordinator.groups[group].members)))

    def committed(self, group: str = "g") -> dict[int, int]:
        positions = self.coordinator.groups[group].positions.get(TOPIC_ID.hex(), {})
        return {number: Position(*position).next_offset for number, position in positions.items()}

    @property
    def _now_ms(self) -> int:
        return round(asyncio.get_running_loop().time() * 1000)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            for group, members in self.sessions.tick(self._now_ms).items():
                self.coordinator.ask(r.Leave(group, members))
            for group in self.coordinator.machine.unbalanced():
                named = {"t": r.Topic(TOPIC_ID.hex(), len(self.logs))} if self.topics else {}
                self._tell(self.coordinator.rebalance(r.Topics(self.version, named), group))

    def _tell(self, effects: Iterable[Any]) -> None:
        for effect in effects:
            if effect.member not in self._told:
                continue
            partitions = [
                groups_pb2.TopicPartitions(
                    topic_id=bytes.fromhex(effect.topic_id), partitions=effect.partitions
                )
            ]
            change = groups_pb2.AssignmentChange(epoch=getattr(effect, "epoch", 0))
            field = {Assigned: "assigned", Revoked: "revoked", Released: "removed"}[type(effect)]
            getattr(change, field).extend(partitions)
            self._told[effect.member].put_nowait(groups_pb2.MemberResponse(change=change))

    async def _join(
        self, requests: AsyncIterator[groups_pb2.MemberRequest], _: Any
    ) -> AsyncIterator[groups_pb2.MemberResponse]:
        told: asyncio.Queue[groups_pb2.MemberResponse | None] = asyncio.Queue()
        reading = asyncio.create_task(self._read(requests, told), name="reading a member")
        try:
            while (response := await told.get()) is not None:
                yield response
        finally:
            reading.cancel()

    async def _read(
        self, requests: AsyncIterator[groups_pb2.MemberRequest], told: asyncio.Queue[Any]
    ) -> None:
        group, member = "", ""
        async for request in requests:
            kind = request.WhichOneof("request")
            if kind == "join":
                group, member = request.join.group, request.join.member_id
            response = groups_pb2.MemberResponse(request_id=request.request_id)
            self.coordinator.told = []
            try:
                is_answered = self._serve(kind or "", request, response, group, member)
            except MillpondError as error:
                response.error.CopyFrom(detail_of(error))
                is_answered = True
            if kind == "join" and not response.HasField("error"):
                self._told[member] = told
            if is_answered:
                told.put_nowait(response)
            self._tell(self.coordinator.told)
            if kind == "leave":
                told.put_nowait(None)
        told.put_nowait(None)

    def _serve(
        self,
        kind: str,
        request: groups_pb2.MemberRequest,
        response: groups_pb2.MemberResponse,
        group: str,
        member: str,
    ) -> bool:
        ask = self.coordinator.ask
        if kind == "join":
            join = request.join
            reply = ask(
                r.Join(
                    group,
                    member,
                    tuple(join.topics),
                    join.pattern,
                    join.metadata_version,
                    join.is_returning,
                    join.previous_member_id,
                    join.assignor,
                    join.session_ms,
                )
            )
            response.assignment.epoch = reply.epoch
            response.assignment.assigned.extend(_topics(reply.partitions))
            response.assignment.revoked.extend(_topics(reply.revoked))
        elif kind == "heartbeat":
            return not self.is_deaf and self.sessions.renew(group, member, self._now_ms)
        elif kind == "commit":
            positions = {
                (each.topic_id.hex(), each.partition): Position(
                    each.next_offset, each.leader_epoch if each.HasField("leader_epoch") else -1
                )
                for each in request.commit.offsets
            }
            fenced = ask(r.Commit(group, member, request.commit.epoch, positions))
            stored = {
                key[1]: position.next_offset for key, position in positions.items() if key not in fenced
            }
            self.commits.append((member, stored))
            response.commit.fenced.extend(_topics(fenced))
        elif kind == "confirm":
            ask(r.Confirm(group, member, request.confirm.epoch, _partitions(request.confirm.partitions)))
        elif kind == "fetch_offsets":
            found = ask(r.FetchPositions(group, _partitions(request.fetch_offsets.partitions))).positions
            response.offsets.offsets.extend(
                groups_pb2.GroupOffset(
                    topic_id=bytes.fromhex(key[0]),
                    partition=key[1],
                    next_offset=at.next_offset,
                    leader_epoch=at.leader_epoch if at.leader_epoch >= 0 else None,
                )
                for key, at in found.items()
            )
        elif kind == "leave":
            ask(r.Leave(group, [member]))
        return True


def _topics(partitions: Iterable[Partition]) -> list[groups_pb2.TopicPartitions]:
    return [
        groups_pb2.TopicPartitions(topic_id=bytes.fromhex(topic_id), partitions=[number])
        for topic_id, number in partitions
    ]


def _partitions(topics: Iterable[groups_pb2.TopicPartitions]) -> list[Partition]:
    return [(topic.topic_id.hex(), number) for topic in topics for number in topic.partitions]
