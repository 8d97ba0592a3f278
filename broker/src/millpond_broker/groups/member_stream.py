"""The stream between a consumer group member and its coordinator: requests in, responses and changes out.

A stream belongs to one member and one coordinator, from its first `join` on. The member gets its whole
assignment before any change of it. The member's session outlives the stream.

`rpc/groups.py` passes in the requests and takes the responses. `groups/coordinator.py` sends the replies and
the changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable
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
"""The most unanswered requests on one stream. At this limit, reading pauses."""
UNREAD_MAX: Final = 1_000
"""The most responses that the client may leave unread. Beyond that the stream ends."""


class Change(NamedTuple):
    """A change of a member's assignment, as it is sent to the member."""

    epoch: int
    assigned: tuple[Partition, ...]
    revoked: tuple[Partition, ...]
    removed: tuple[Partition, ...]
    """The partitions whose topic was deleted. They need no confirmation."""


class Response(NamedTuple):
    """A message to the member: the reply to a request, or a `Change` if `request_id` is 0."""

    request_id: int
    reply: object


class Committed(NamedTuple):
    """The reply to an offset commit. `fenced`: the partitions whose offsets were refused."""

    fenced: tuple[Partition, ...]
    is_renewed: bool
    """Whether the commit has also renewed the session."""


class MemberStream:
    """Passes a member's requests to its coordinator, and queues the responses.

    This is a `StreamSession` of `rpc/streams.py`.
    """

    def __init__(self, find: Callable[[str], GroupCoordinator]) -> None:
        """`find` returns a group's serving coordinator, or raises an error that says why there is none."""
        self._find = find
        self._coordinator: GroupCoordinator | None = None
        self._group = self._member = ""
        self.unordered_topics: Container[str] = ()
        """The topics of a member that would not keep their order through a growth (rule 82)."""
        self._epoch = 0
        """The latest epoch that the member was told."""
        self._responses: list[Response] = []
        self._unanswered = 0
        self._has_left = False
        """Whether the member has left the group. The reply to its `Leave` is the last response."""
        self._input_ended = False
        self._is_closed = False
        self._error: MillpondError | None = None
        """The error that ends the stream, once all earlier requests are answered."""
        self.wake: Callable[[], None] = lambda: None
        """Called whenever `take` may have something new. Whoever serves the stream sets it."""
        self._has_room = asyncio.Event()

    @property
    def name(self) -> tuple[str, str]:
        """The group and the member. Raises InvalidRequest before the first `join`."""
        if self._coordinator is None:
            raise InvalidRequest(reason="the stream of a member must begin with a join request")
        return self._group, self._member

    # --- requests -------------------------------------------------------------------------------------

    def join(self, request_id: int, request: Join) -> None:
        """Join, rejoin, or change the subscription. Raises if the group is not coordinated here."""
        if self._coordinator is None:
            self._coordinator = self._find(request.group)
            self._group = request.group
            self._member = request.member
        elif self.name != (request.group, request.member):
            raise InvalidRequest(reason="a stream can only be used by one member of one group")
        self.ask(request_id, request)

    def heartbeat(self, request_id: int) -> None:
        """Renew the session. No response is sent if the session was not renewed."""
        group, member = self.name
        assert self._coordinator is not None, "it has a name"
        try:
            if self._coordinator.renew(group, member):
                self._respond(Response(request_id, None))
        except MillpondError as error:
            self._send_error(request_id, error)

    def commit(self, request_id: int, request: Commit, *, may_wait: bool) -> None:
        """Commit offsets. This also renews the session, which saves heartbeats."""
        assert self._coordinator is not None, "it has a name"
        is_renewed = False
        with suppress(MillpondError):  # the answer to the commit says why
            is_renewed = self._coordinator.renew(self._group, self._member)
        self.ask(request_id, request, may_wait=may_wait, is_renewed=is_renewed)

    def ask(
        self, request_id: int, request: object, *, may_wait: bool = False, is_renewed: bool = False
    ) -> None:
        """Pass any other request of this member to the coordinator; `take` returns the response later."""
        assert self._coordinator is not None, "it has a name"
        if self._error is not None:
            return  # the stream's error tells the client that the request was not carried out
        self._unanswered += 1
        caller = _StreamCaller(self, request_id, request, is_renewed=is_renewed)
        try:
            self._coordinator.serve(caller, request, may_wait=may_wait)
        except MillpondError as error:
            caller.answer(error)

    def answered(self, request_id: int, request: object, reply: object, *, is_renewed: bool) -> None:
        """Queue the response to a request whose outcome is now known.

        A request with the id 0 wants no response, unless its error says that the coordinator has moved.
        """
        self._unanswered -= 1
        self._has_room.set()
        has_coordinator_moved = isinstance(reply, MillpondError) and reply.refresh_metadata
        if not request_id and not has_coordinator_moved:
            if self._input_ended or self._error is not None:
                self.wake()  # this may let the stream end
            return
        if isinstance(reply, MillpondError):
            self._send_error(request_id, reply)
            return
        if isinstance(reply, Assignment) and not self._is_closed:
            assert self._coordinator is not None, "it has joined"
            # Attached only now, so that no change is sent before the assignment.
            self._coordinator.attach(self)
            self._epoch = reply.epoch
        if isinstance(request, Commit):
            assert isinstance(reply, tuple), "these partitions are refused"
            reply = Committed(reply, is_renewed)
        self._respond(Response(request_id, reply))
        if isinstance(request, Leave):
            self._has_left = True

    def _send_error(self, request_id: int, error: MillpondError) -> None:
        if error.refresh_metadata:  # another broker coordinates the group
            self.fail(error)
        else:
            self._respond(Response(request_id, error))

    # --- responses ------------------------------------------------------------------------------------

    def changed(self, events: Iterable[Event]) -> None:
        """Send the member a change of its assignment."""
        partitions: dict[type[Event], list[Partition]] = {Assigned: [], Revoked: [], Released: []}
        for event in events:
            assert isinstance(event, Assigned | Revoked | Released), "nothing else is told"
            partitions[type(event)] += [(event.topic_id, number) for number in event.partitions]
            if not isinstance(event, Released):
                self._epoch = max(self._epoch, event.epoch)
        change = Change(
            self._epoch,
            assigned=tuple(partitions[Assigned]),
            revoked=tuple(partitions[Revoked]),
            removed=tuple(partitions[Released]),
        )
        self._respond(Response(0, change))

    def _respond(self, response: Response) -> None:
        if self._is_closed or self._has_left:
            return
        if len(self._responses) >= UNREAD_MAX:
            self.fail(InvalidRequest(reason=f"{UNREAD_MAX} responses were not read"))
            return
        self._responses.append(response)
        self.wake()

    def take(self) -> list[Response] | None:
        """Return the new responses; None at the end. Raises the error that ended the stream."""
        if not self._responses:
            if self._error is not None and not self._unanswered:
                raise self._error
            is_all_answered = self._input_ended and not self._unanswered
            if self._has_left or is_all_answered:
                return None
            return []
        responses = self._responses
        self._responses = []
        self._has_room.set()
        return responses

    # --- the stream -----------------------------------------------------------------------------------

    def has_room(self) -> bool:
        """Whether another request may be read: fewer than UNANSWERED_MAX await their responses."""
        return self._unanswered < UNANSWERED_MAX

    async def room(self) -> None:
        """Wait until another request may be read."""
        while not self.has_room():
            self._has_room.clear()
            await self._has_room.wait()

    def end_of_input(self) -> None:
        """Note that the client has half-closed: the stream ends once every request is answered."""
        self._input_ended = True
        self.wake()

    def fail(self, error: MillpondError) -> None:
        """End the stream with an error, once earlier requests are answered. An error with an unknown outcome
        takes precedence over any other.
        """
        if self._error is None or error.outcome is Outcome.UNKNOWN:
            self._error = error
        self.wake()

    def close(self) -> None:
        """Release the closed stream. The member's session continues without it."""
        self._is_closed = True
        self.unordered_topics = ()
        self._responses.clear()
        if self._coordinator is not None:
            self._coordinator.detach(self)


class _StreamCaller:
    """Passes the coordinator's reply to one request back to the member's stream."""

    __slots__ = ("_is_renewed", "_request", "_request_id", "_stream")

    def __init__(self, stream: MemberStream, request_id: int, request: object, *, is_renewed: bool) -> None:
        self._stream = stream
        self._request_id = request_id
        self._request = request
        self._is_renewed = is_renewed

    def answer(self, reply: object) -> None:
        self._stream.answered(self._request_id, self._request, reply, is_renewed=self._is_renewed)
