"""One stream of a member of a consumer group, between the task that reads it and the one that writes it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from millpond.wire.errors import InvalidRequest, MillpondError, Outcome
from millpond_broker.core.coordination import Event
from millpond_broker.core.groups.assignors import Partition
from millpond_broker.core.groups.events import Assigned, Released, Revoked
from millpond_broker.core.groups.requests import Assignment, Commit, Join, Leave

if TYPE_CHECKING:
    from millpond_broker.groups.coordinator import GroupCoordinator

UNANSWERED_MAX: Final = 100
"""Requests of one stream that wait for their answers. With more it is not read on."""
UNREAD_MAX: Final = 1_000
"""Responses that the client has not read. With more the stream ends."""


class Change(NamedTuple):
    """A change of a member's assignment, as it is sent to the member."""

    epoch: int
    assigned: tuple[Partition, ...]
    revoked: tuple[Partition, ...]
    removed: tuple[Partition, ...]


class Response(NamedTuple):
    """The answer to a request; with id 0, a `Change`."""

    request_id: int
    reply: object


class Committed(NamedTuple):
    """The answer to a commit."""

    fenced: tuple[Partition, ...]
    is_renewed: bool
    """Whether it also keeps the session open."""


class MemberStream:
    """See the module. A session as `rpc.calls` has them."""

    def __init__(self, find: Callable[[str], GroupCoordinator]) -> None:
        """`find`: the coordinator of a group, which serves; raises why there is none."""
        self._find = find
        self._coordinator: GroupCoordinator | None = None
        self._group = self._member = ""
        self._epoch = 0
        self._responses: list[Response] = []
        self._unanswered = 0
        self._is_over = self._input_ended = False
        self._is_closed = False
        self._error: MillpondError | None = None
        self._has_news = asyncio.Event()
        self._has_room = asyncio.Event()

    @property
    def name(self) -> tuple[str, str]:
        """The group and the member. Raises InvalidRequest before the first `join`."""
        if self._coordinator is None:
            raise InvalidRequest(reason="the stream of a member must begin with a join request")
        return self._group, self._member

    # --- requests -------------------------------------------------------------------------------------

    def join(self, request_id: int, request: Join) -> None:
        """Join, return, or subscribe to something else. Raises why the group is not coordinated here."""
        if self._coordinator is None:
            self._coordinator = self._find(request.group)
            self._group, self._member = request.group, request.member
        elif self.name != (request.group, request.member):
            raise InvalidRequest(reason="a stream can only be used by one member of one group")
        self.ask(request_id, request)

    def heartbeat(self, request_id: int) -> None:
        """Renew the session. Without an answer it is not."""
        group, member = self.name
        assert self._coordinator is not None, "it has a name"
        try:
            if self._coordinator.renew(group, member):
                self._respond(Response(request_id, None))
        except MillpondError as error:
            self._refused(request_id, error)

    def commit(self, request_id: int, request: Commit, *, may_wait: bool) -> None:
        """Store positions. That renews the session, too, which saves heartbeats."""
        assert self._coordinator is not None, "it has a name"
        is_renewed = False
        with suppress(MillpondError):  # the answer to the commit says why
            is_renewed = self._coordinator.renew(self._group, self._member)
        self.ask(request_id, request, may_wait=may_wait, is_renewed=is_renewed)

    def ask(
        self, request_id: int, request: object, *, may_wait: bool = False, is_renewed: bool = False
    ) -> None:
        """Any other request of this member; `take` has the answer later."""
        assert self._coordinator is not None, "it has a name"
        if self._error is not None:
            return  # the end of the stream says that it was not carried out
        self._unanswered += 1
        caller = _Caller(self, request_id, request, is_renewed=is_renewed)
        try:
            self._coordinator.serve(caller, request, may_wait=may_wait)
        except MillpondError as error:
            caller.answer(error)

    def answered(self, request_id: int, request: object, reply: object, *, is_renewed: bool) -> None:
        """The outcome of a request is known."""
        self._unanswered -= 1
        self._has_room.set()
        if not request_id and not (isinstance(reply, MillpondError) and reply.refresh_metadata):
            if self._input_ended or self._error is not None:
                self._has_news.set()  # the stream ends with this
            return  # no answer is wanted
        if isinstance(reply, MillpondError):
            self._refused(request_id, reply)
            return
        if isinstance(reply, Assignment) and not self._is_closed:
            assert self._coordinator is not None, "it has joined"
            self._coordinator.attach(self)  # changes follow the assignment, none comes before it
            self._epoch = reply.epoch
        if isinstance(request, Commit):
            assert isinstance(reply, tuple), "these partitions are refused"
            reply = Committed(reply, is_renewed)
        self._respond(Response(request_id, reply))
        self._is_over |= isinstance(request, Leave)

    def _refused(self, request_id: int, error: MillpondError) -> None:
        if error.refresh_metadata:  # another broker coordinates the group
            self.fail(error)
        else:
            self._respond(Response(request_id, error))

    # --- what the member is told ----------------------------------------------------------------------

    def changed(self, events: Iterable[Event]) -> None:
        """Its assignment has changed."""
        partitions: dict[type[Event], list[Partition]] = {Assigned: [], Revoked: [], Released: []}
        for event in events:
            assert isinstance(event, Assigned | Revoked | Released), "nothing else is told"
            partitions[type(event)] += [(event.topic_id, number) for number in event.partitions]
            if not isinstance(event, Released):
                self._epoch = max(self._epoch, event.epoch)
        self._respond(Response(0, Change(self._epoch, *map(tuple, partitions.values()))))

    def _respond(self, response: Response) -> None:
        if self._is_closed or self._is_over:
            return
        if len(self._responses) >= UNREAD_MAX:
            self.fail(InvalidRequest(reason=f"{UNREAD_MAX} responses were not read"))
            return
        self._responses.append(response)
        self._has_news.set()

    async def take(self) -> list[Response]:
        """Responses since the last call; none at the end. Raises what the stream failed with."""
        while not self._responses:
            if self._error is not None and not self._unanswered:
                raise self._error
            if self._is_over or (self._input_ended and not self._unanswered):
                return []
            self._has_news.clear()
            await self._has_news.wait()
        responses, self._responses = self._responses, []
        self._has_room.set()
        return responses

    # --- the stream -----------------------------------------------------------------------------------

    async def room(self) -> None:
        """Return when the next message may be read."""
        while self._unanswered >= UNANSWERED_MAX:
            self._has_room.clear()
            await self._has_room.wait()

    def end_of_input(self) -> None:
        """The client has half-closed: the stream ends once every request is answered."""
        self._input_ended = True
        self._has_news.set()

    def fail(self, error: MillpondError) -> None:
        """The stream cannot go on. It ends once what was asked before is answered; an outcome that is unknown
        counts more than any other reason.
        """
        if self._error is None or error.outcome is Outcome.UNKNOWN:
            self._error = error
        self._has_news.set()

    def close(self) -> None:
        """The stream is gone. The member's session goes on without it."""
        self._is_closed = True
        self._responses.clear()
        if self._coordinator is not None:
            self._coordinator.detach(self)


class _Caller:
    """A request on a stream: a `Caller`."""

    __slots__ = ("_is_renewed", "_request", "_request_id", "_stream")

    def __init__(self, stream: MemberStream, request_id: int, request: object, *, is_renewed: bool) -> None:
        self._stream = stream
        self._request_id = request_id
        self._request = request
        self._is_renewed = is_renewed

    def answer(self, reply: object) -> None:
        self._stream.answered(self._request_id, self._request, reply, is_renewed=self._is_renewed)
