"""The fast path of an app on a cluster: one exchange with a broker, in the caller's own thread (rule N6).

It serves an `enqueue`, a `result`, and the write of a result whose job ran alone. It accepts only plain
success, and after anything else its caller takes the normal path.

`cluster` makes one `FastPath` for each connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from millpond._core.producer.accumulator import Preferred
from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall, encode
from millpond._jobs.status import JOB
from millpond._tracing.current import current_trace
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.socket_pool import VALUE_BYTES_MAX
from millpond._transport.producer.fast_path import FastSend, fast_send
from millpond._transport.producer.topic import BoundTopic
from millpond._transport.tables.fast_keys import FastRead, FastWrite, KeyRoute, check_out_route
from millpond._transport.tables.keys import KeyStreams
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks.backends.base import headers_for
from millpond.tasks.session import partition_in_turn
from millpond.wire.companions import Priority
from millpond.wire.errors import MillpondError
from millpond.wire.keys import ABSENT, KeyWrite
from millpond.wire.records.record import headers_of

if TYPE_CHECKING:
    from millpond.tasks.backends.cluster import ClusterPort

IN_TURN: Final = Preferred(lambda _key, _value, partitions: partition_in_turn(partitions))
"""Chooses the partition of a single job, so that jobs of the same moment share an append."""


class FastPath:
    """Prepares exchanges for any thread. None means that the caller takes the normal path."""

    def __init__(self, connection: Connection, keys: KeyStreams, state_topic: str) -> None:
        self.lanes: Final[dict[tuple[str, Priority], BoundTopic[Any, Any]]] = {}
        """The topic of each lane and priority to which the normal path has sent a job. Only for these is the
        queue known to exist.
        """
        self._connection = connection
        self._keys = keys
        self._state_topic = state_topic

    def enqueueing(self, call: TaskCall) -> FastSend | None:
        """Prepare to send a job without a chosen id."""
        topic = self.lanes.get((call.lane, call.priority))
        if topic is None:
            return None
        if call.needs_owner or call.due_ms is not None:  # such a job needs its owner
            return None
        value = encode(call)
        headers = headers_of(headers_for(value, current_trace()))
        record = value, call.message_key.encode(), headers, None
        try:
            return fast_send(topic, record, IN_TURN)
        except MillpondError:  # the normal path knows what to do
            return None

    def waiting(self, job: str, seconds: float) -> FastRead | None:
        """Prepare to wait for the first status of a job."""
        route = self._check_out_route(JOB + job)
        return None if route is None else FastRead(route, ABSENT, seconds)

    def create(self, write: Put) -> bool:
        """Write a key if it is absent, and return whether that is known to have happened. It blocks."""
        key, value, _, ttl_ms = write
        if value is None or len(value) > VALUE_BYTES_MAX:
            return False
        route = self._check_out_route(key)
        if route is None:
            return False
        fast = FastWrite(route, KeyWrite(route.key, value, ABSENT, ttl_ms or 0, need="results"))
        fast.run()
        return fast.finish() is not None

    def _check_out_route(self, key: str) -> KeyRoute | None:
        try:
            return check_out_route(self._connection, self._keys.socket_pool, self._state_topic, key.encode())
        except MillpondError:  # as above
            return None


async def finish_enqueueing(call: TaskCall, sent: FastSend, jobs: Jobs) -> Enqueued:
    """Continue on the normal path with a job whose message may be in its queue."""
    port: ClusterPort = jobs.port  # type: ignore[assignment] # only a ClusterPort has a fast path
    if not await port.adopt(sent):  # its topic is gone, so send it anew
        await jobs.send([call])
    return Enqueued(call.id, is_new=True)
