"""One client's stream of reads and writes of keys: passes them to their partitions, and collects results.

Values are read from the log only when their results are about to be sent, so a client that does not read
takes no memory for them.

`rpc.keys` passes the requests to a `KeySession`, and sends what `take` returns.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import filterfalse
from operator import attrgetter
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady, InvalidRecord, InvalidRequest, MillpondError
from millpond.wire.keys import KeyOutcome, KeyResult, KeyWrite
from millpond.wire.positions import positions_in
from millpond_broker.core.keys.writes import Round, batch_of
from millpond_broker.keys.leader import PartitionKeys, Read, failed
from millpond_broker.keys.service import Keys
from millpond_broker.schemas.record_checks import RecordChecks
from millpond_broker.storage.keys import STEP_BYTES, RecordReader

UNANSWERED_MAX: Final = 10_000
"""The number of unsent results at which the broker stops reading from a stream. Waits do not count."""
STREAM_WAITS_MAX: Final = 50_000
WAITS_MAX: Final = 200_000
"""How many reads may wait, on one stream and on all. Each takes up to a kilobyte. Others are refused, and
clients repeat them after a pause.
"""
ANSWER_BYTES_MAX: Final = 16 << 20
"""The most bytes of unsent answers to commands about jobs, on one stream."""
_WAIT_BYTES: Final = 256
"""A waiting read counts as one more read for every `_WAIT_BYTES` bytes of its key."""
_MESSAGE_RESULTS_MAX: Final = 2000
"""The most results in one response."""
_MESSAGE_COST_BYTES: Final = 4 * STEP_BYTES
"""How much of the log is read for one response: a millisecond or two."""


class Calls(NamedTuple):
    """A group of `size` reads, writes or commands for one partition, whose ids count up from `first_id`."""

    topic_id: bytes
    partition: int
    first_id: int
    size: int


class KeySession:
    """The state of one stream. Implements `Client` and `StreamSession`."""

    def __init__(
        self, keys: Keys, checks: RecordChecks, count_refusal: Callable[[bytes, MillpondError], None]
    ) -> None:
        self.count_refusal = count_refusal
        self.wake: Callable[[], None] = lambda: None
        self._keys = keys
        self._checks = checks
        # The unsent results, by the partition from whose log their values must be read; under None if they
        # need no read. The queues take turns, so that a reader of many keys holds up neither writes nor other
        # partitions.
        self._results: dict[PartitionKeys | None, deque[KeyResult]] = {}
        # The partitions in `_results` whose next value is being read from the disk.
        self._cold: set[PartitionKeys] = set()
        # The number of calls whose results are not sent yet, including the waiting reads.
        self._unanswered = 0
        # The size of the unsent answers to commands about jobs.
        self._answer_bytes = 0
        self._waiting: dict[int, Read] = {}
        self._waiting_weight = 0
        # The calls of the last request message that wait for a check of their schemas, or for records from
        # the disk. `room` serves them in order.
        self._delayed: deque[Callable[[], Awaitable[None]]] = deque()
        self._has_room = asyncio.Event()
        self._is_pinged = False
        self._input_ended = False
        self._error: MillpondError | None = None

    # --- requests ---------------------------------------------------------------------------------------

    def read(self, calls: Calls, reads: Iterable[tuple[bytes, int | None, bool]]) -> None:
        """Read keys. Each comes with the `unless_version` and the `awaits_job` of its `Read`."""
        if not self._waiting.keys().isdisjoint(range(calls.first_id, calls.first_id + calls.size)):
            raise InvalidRequest(reason="a read has the id of one that waits")
        wanted = list(reads)
        if self._is_cold(calls, (key for key, *_ in wanted)):
            self._delayed.append(partial(self._read_later, calls, wanted))
        else:
            self._read(calls, wanted)

    async def _read_later(self, calls: Calls, reads: Sequence[tuple[bytes, int | None, bool]]) -> None:
        try:
            await self._preload(calls, (key for key, *_ in reads))
        except MillpondError as error:
            self.refuse(calls, error)
        else:
            self._read(calls, reads)

    def _read(self, calls: Calls, reads: Sequence[tuple[bytes, int | None, bool]]) -> None:
        def serve(keys: PartitionKeys) -> None:
            keys.read(
                self,
                [
                    Read(self, keys, at, key, version, awaits_job=awaits_job)
                    for at, (key, version, awaits_job) in enumerate(reads, calls.first_id)
                ],
            )

        self._serve(calls, serve)

    def write(self, calls: Calls, its: Round, writes: Sequence[KeyWrite]) -> None:
        """Decide a round of writes, after their values were checked if the topic asks for that."""
        is_delayed = self._checks.are_needed(calls.topic_id) or self._is_cold(calls, _compared_keys(writes))
        if is_delayed or self._delayed:  # rounds keep their order
            self._delayed.append(partial(self._write_later, calls, its, writes))
        else:
            self._write(calls, its, writes)

    async def _write_later(self, calls: Calls, its: Round, writes: Sequence[KeyWrite]) -> None:
        try:
            if self._checks.are_needed(calls.topic_id):  # rule C2
                await self._checks.check(calls.topic_id, bytes(batch_of(writes, 0).data))
            await self._preload(calls, _compared_keys(writes))
        except MillpondError as error:
            self.refuse(calls, error)
            self.count_refusal(calls.topic_id, error)
        else:
            self._write(calls, its, writes)

    def _is_cold(self, calls: Calls, keys: Iterable[bytes]) -> bool:
        """Whether deciding about these keys would wait for the disk (rule 70)."""
        try:
            return bool(self._keys.find(calls.topic_id, calls.partition).cold_offsets(keys))
        except MillpondError:  # the error comes again in `_serve`, which refuses the calls
            return False

    async def _preload(self, calls: Calls, keys: Iterable[bytes]) -> None:
        found = self._keys.find(calls.topic_id, calls.partition)
        await found.partition.preloader.wait_for_each(found.cold_offsets(keys))

    def _write(self, calls: Calls, its: Round, writes: Sequence[KeyWrite]) -> None:
        if error := self._serve(calls, lambda keys: keys.write(self, calls.first_id, its, writes)):
            self.count_refusal(calls.topic_id, error)

    def command(self, calls: Calls, submit: Callable[[Callable[[KeyResult], None]], None]) -> None:
        """Serve commands about jobs.

        `submit` is called with the function that takes each result. An error that it raises applies to all
        commands.
        """
        try:
            self._unanswered += calls.size
            submit(self._deliver_answer)
        except MillpondError as error:
            self._unanswered -= calls.size
            self.refuse(calls, error)

    def _deliver_answer(self, result: KeyResult) -> None:
        """Queue the answer to a command.

        Unlike a key's value, an answer is not in the log, and takes memory until it is sent. So beyond
        ANSWER_BYTES_MAX it is dropped, and the client is told to repeat its command.
        """
        if self._answer_bytes >= ANSWER_BYTES_MAX:
            result = KeyResult(result.id, KeyOutcome.AGAIN)
        self._answer_bytes += len(result.value)
        self._results.setdefault(None, deque()).append(result)
        self.wake()

    def resolve(self, calls: Calls, its: Round) -> None:
        """Report the results of a round once more, for a client that has lost them (rule K4)."""
        self._serve(calls, lambda keys: keys.resolve(self, calls.first_id, its, calls.size))

    def _serve(self, calls: Calls, serve: Callable[[PartitionKeys], None]) -> MillpondError | None:
        """Serve calls with their partition's keys. If that fails, refuse the calls and return the error."""
        if self._error is not None:
            return None  # the end of the stream tells the client
        try:
            serve(self._keys.find(calls.topic_id, calls.partition))
        except MillpondError as error:
            self.refuse(calls, error)
            return error
        self._unanswered += calls.size
        return None

    def refuse(self, calls: Calls, error: MillpondError) -> None:
        """Answer reads or writes with an error.

        If the error is an InvalidRecord that names positions, only those calls fail. The client is told to
        send the others again.
        """
        results = [KeyResult(calls.first_id, KeyOutcome.FAILED, more=calls.size - 1, error=error)]
        if isinstance(error, InvalidRecord) and (named := positions_in(error.positions or "")):
            each = [KeyResult(calls.first_id + at, KeyOutcome.AGAIN) for at in range(calls.size)]
            results = [failed([one], error)[0] if at in named else one for at, one in enumerate(each)]
        self._unanswered += calls.size
        self.deliver(None, results)

    def cancel(self, ids: Iterable[int]) -> None:
        """Drop those of these reads that wait, without an answer."""
        for read_id in ids:
            if (read := self._waiting.get(read_id)) is not None:
                read.keys.unpark(read)
                self._unanswered -= 1

    def ping(self) -> None:
        """Send a response soon, even without results."""
        self._is_pinged = True
        self.wake()

    # --- called by partitions ---------------------------------------------------------------------------

    def deliver(self, keys: PartitionKeys | None, results: Iterable[KeyResult]) -> None:
        """Queue results, in the order in which their values are cheapest to read."""
        for result in sorted(results, key=attrgetter("version")):
            has_value = result.version and result.outcome is not KeyOutcome.WRITTEN
            self._results.setdefault(keys if has_value else None, deque()).append(result)
        self.wake()

    def park(self, read: Read) -> None:
        """Count a read that begins to wait. Raises BrokerNotReady if too many do."""
        weight = _weight_of(read)
        for waiting, limit in (self._waiting_weight, STREAM_WAITS_MAX), (self._keys.waiting, WAITS_MAX):
            if waiting + weight > limit:
                raise BrokerNotReady(reason=f"the limit of {limit} waiting reads is reached")
        self._waiting[read.id] = read
        self._waiting_weight += weight
        self._keys.waiting += weight

    def unpark(self, read: Read) -> None:
        """Stop counting a read that has waited."""
        del self._waiting[read.id]
        self._waiting_weight -= _weight_of(read)
        self._keys.waiting -= _weight_of(read)

    # --- the stream -------------------------------------------------------------------------------------

    def has_room(self) -> bool:
        """Whether the next message may be read without a call of `room`."""
        return not self._delayed and self._unanswered - len(self._waiting) < UNANSWERED_MAX

    async def room(self) -> None:
        """Serve the delayed calls of the last message, and wait until the next may be read."""
        while self._delayed:
            await self._delayed[0]()
            self._delayed.popleft()
        while not self.has_room():
            self._has_room.clear()
            await self._has_room.wait()

    def end_of_input(self) -> None:
        """Note that the client sends no more. The stream `has_ended` once all calls but waiting reads are
        answered.
        """
        self._input_ended = True
        self.wake()

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error. Values that were not sent yet are withheld."""
        self._error = error
        self.wake()

    def close(self) -> None:
        """Forget the waiting reads after the stream has ended."""
        self.cancel(list(self._waiting))
        self.wake = self._results.clear

    @property
    def has_response(self) -> bool:
        """Whether there is a response to send, whose results `take` returns. Raises the error that ended the
        stream.
        """
        if self._error is not None:
            raise self._error
        return len(self._results) > len(self._cold) or self._is_pinged

    @property
    def has_ended(self) -> bool:
        """Whether the client has half-closed the stream, and has all its results."""
        return self._input_ended and self._unanswered == len(self._waiting)

    def take(self) -> list[KeyResult]:
        """Return the results for one response, with their values."""
        taken: list[KeyResult] = []
        left_bytes = _MESSAGE_COST_BYTES
        while len(self._results) > len(self._cold) and left_bytes > 0 and len(taken) < _MESSAGE_RESULTS_MAX:
            # Take the first queue that is not waiting for the disk. What is left of it goes to the back.
            keys = next(filterfalse(self._cold.__contains__, self._results))
            results = self._results.pop(keys)
            reader = None if keys is None else RecordReader(keys.read_log)
            while (
                results
                and left_bytes > 0
                and len(taken) < _MESSAGE_RESULTS_MAX
                and not (reader and reader.cost_bytes >= left_bytes)
            ):
                version = results[0].version
                if keys is not None and version in keys.latest:
                    taken.append(results.popleft()._replace(value=keys.latest[version]))
                    left_bytes -= len(keys.latest[version])
                    continue
                if (
                    keys
                    and reader
                    and not (
                        reader.has(version) or keys.partition.is_cached(version - 1, 1, self._on_preloaded)
                    )
                ):
                    self._cold.add(keys)
                    break
                taken.append(results.popleft() if reader is None else _with_value(results.popleft(), reader))
                if reader is None:
                    left_bytes -= len(taken[-1].value)
                    self._answer_bytes -= len(taken[-1].value)
            left_bytes -= reader.cost_bytes if reader else 0
            if results:
                self._results[keys] = results
        self._unanswered -= sum(1 + result.more for result in taken)
        self._is_pinged = False
        self._has_room.set()
        return taken

    def _on_preloaded(self) -> None:
        self._cold.clear()
        self.wake()


def _weight_of(read: Read) -> int:
    return 1 + len(read.key) // _WAIT_BYTES


def _with_value(result: KeyResult, reader: RecordReader) -> KeyResult:
    try:
        value = reader.value(result.version)
    except MillpondError as error:
        return KeyResult(result.id, KeyOutcome.FAILED, error=error)
    if value is None:  # the key was written again, and compacted, while the result waited
        return KeyResult(result.id, KeyOutcome.AGAIN)
    return KeyResult(result.id, result.outcome, result.version, result.expires_ms, value)


def _compared_keys(writes: Sequence[KeyWrite]) -> Iterable[bytes]:
    """Return the keys of the conditional writes."""
    return (write.key for write in writes if write.if_version is not None)
