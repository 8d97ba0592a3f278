"""The work queues of an embedded queue: leases messages to workers, and stores their outcomes.

The broker's own state machines make the decisions: `core.queues.lease_table` leases messages, and
`core.queues.machine` decides what is stored. One thread for each group carries the decisions out. Workers, in
any thread, only pop from a list of ready messages and append to a list of outcomes, so that an interrupt
cannot leave an operation half done.

`work_queues` starts and closes the groups, and `worker` is the other side of those two lists.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import threading
import time
import uuid
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar
from weakref import WeakValueDictionary

from millpond._core.queue_topics import revived
from millpond._core.worker.messages import Message
from millpond._core.worker.prefetcher import FAIR_AHEAD_MAX, READY_BYTES_MAX
from millpond.embedded._letters import DeadLetters, new_producer_id
from millpond.embedded._places import LETTERS, Places, priority_at
from millpond.embedded._read_ahead import ReadAhead, size_of
from millpond.embedded.partition import Partition, RawRecord
from millpond.embedded.running import Begun, Running
from millpond.embedded.shield import Arrivals
from millpond.embedded.spool import POLL_SECONDS, Intake
from millpond.embedded.work_log import WorkLog
from millpond.wire.companions import DEAD, WEIGHTS
from millpond.wire.errors import (
    CorruptBatch,
    InvalidRequest,
    LeaseLost,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
)
from millpond.wire.ranges import Range
from millpond.wire.records.record import Record
from millpond.wire.turns import Turns
from millpond_broker.core.queues.cancelling import to_be_stopped
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, LEADER_LEASE_SECONDS, LeaseTable
from millpond_broker.core.queues.leases import Lease, Settled, Settlement, Terms, Verdict
from millpond_broker.core.queues.machine import LoadProgress, StoreProgress
from millpond_broker.core.queues.placement.record_keys import HEADER, hashed
from millpond_broker.core.queues.progress import Limit, Progress
from millpond_broker.core.queues.rate import Bucket
from millpond_broker.storage.files import Files

T = TypeVar("T")

READY_MAX: Final = 5_000
"""The most messages that are kept ready in memory for one worker."""
READY_SECONDS: Final = 0.1
"""A worker's ready messages should last about this long, since other workers could be taking them."""
STUCK_SECONDS: Final = 0.2
"""Messages that a worker has not started after this long are taken back, if another worker is idle."""
FAILURE_SECONDS: Final = 1.0
"""The pause after a disk error, before the next attempt."""
ASK_SECONDS: Final = 120.0
"""How long `Group.ask` waits for the group's thread. That thread answers nothing while the disk fails."""
_READ_BYTES: Final = 1 << 20
_logger: Final = logging.getLogger("millpond.embedded")


class Job(Message[Any, Any]):
    """A leased message of an embedded queue, with its row in the `Running` file and its durable outcome."""

    slot: int = 0
    """The message's row in the `Running` file, or 0 if it has none. Handlers see this name, so it stays."""
    lease: _LeaseHolder
    fate: Settled | None = None
    """Set once the outcome is durable."""


class WorkerState:
    """A worker's state, which it shares with its group's thread."""

    def __init__(self, terms: Terms, weights: Mapping[str, float]) -> None:
        self.turns: Final = Turns(weights)
        self.name: Final = uuid.uuid4().hex
        self.terms: Final = terms
        self.ready: Final[deque[Job]] = deque()
        self.arrivals: Final = Arrivals()
        """Notified of new messages, and of outcomes that became durable."""
        self.listeners: Final[dict[Callable[[], None], None]] = {}
        """Called, in any thread, for new messages, for durable outcomes, and when the worker ends."""
        self.watch: Callable[[float], None] = _no_time_limit_check
        """Enforces the worker's time limit. The group's thread calls it in each step, with the monotonic
        time.
        """
        self.begun: Final[dict[int, tuple[Job, float, str]]] = {}
        """The messages being processed, by row, each with its start time and the name of its thread."""
        self.takers: Final[set[int]] = set()
        """The threads that are moving a message from `ready` to `begun`, so that it may be in neither."""
        self.holders: Final[WeakValueDictionary[int, _LeaseHolder]] = WeakValueDictionary()
        """The worker's leases by ticket, as long as their messages exist."""
        self.cancellations = 0
        """How many of the worker's messages were cancelled so far."""
        self.is_ending = False
        """Whether the worker takes no more messages."""
        self.is_paused = False
        """Whether the worker takes no messages for the time being."""
        self.is_leaving = False
        """Whether the worker will settle no more messages. The group's thread then gives its remaining ones
        back.
        """
        self.has_left = False
        """Whether the worker's leaving is stored."""
        self.wanted = terms.concurrency
        """How many messages the worker can use at once."""
        self.handlers = terms.concurrency
        """How many of its handlers the worker wants to use at present."""
        self.has_backlog = False
        """Whether the latest fill used all the room, so that the queue may have more messages."""
        self.is_fair = False
        """Whether the queue lets keys take turns, which lowers the limit for prefetching."""
        self._fills: deque[tuple[int, int]] = deque()
        """The count and bytes of each fill (one call of `fill`) that still has messages in `ready`, oldest
        first.
        """
        self.ahead_max = 0
        """How many messages may be taken before handlers are free for them."""
        self._room = 0
        """The present limit of `ready`, which `room` adapts to the worker's speed."""
        self._filled_at = 0.0
        self.taken_at = 0.0
        """When the worker last took a ready message."""

    @property
    def is_idle(self) -> bool:
        """Whether the worker could start a message, and has none ready."""
        return not (self.ready or self.is_ending or self.is_paused) and len(self.begun) < self.handlers

    def room(self, now: float) -> int:
        """How many more messages to prefetch. The limit doubles while the worker takes them quickly."""
        taken = sum([count for count, _ in self._fills]) - len(self.ready)
        while self._fills and taken >= self._fills[0][0]:
            taken -= self._fills.popleft()[0]
        if self.is_ending or self.is_paused or sum([size for _, size in self._fills]) >= READY_BYTES_MAX:
            return 0
        if not self.ready:
            is_fast = now - self._filled_at < READY_SECONDS
            most = FAIR_AHEAD_MAX if self.is_fair else READY_MAX
            self._room = max(self.wanted, min(2 * self._room, most) if is_fast else 0)
        elif now - self._filled_at > READY_SECONDS:
            return 0
        room = self._room
        # These are counted in the order in which a message moves. So one that moves meanwhile is not missed.
        ready = len(self.ready)
        if self.handlers < self.terms.concurrency:  # the spare handlers would begin whatever is ready
            room = min(room, self.handlers - len(self.takers) - len(self.begun))
        return max(0, room - ready)

    def fill(self, jobs: Sequence[Job], size_bytes: int, now: float) -> None:
        """Add ready messages, and wake the worker."""
        self._filled_at = now
        self._fills.append((len(jobs), size_bytes))
        self.ahead_max = min(self._room, READY_BYTES_MAX * len(jobs) // size_bytes)
        self.ready.extend(jobs)
        self.tell()

    def discount_step(self, now: float) -> None:
        """Restart the timing of the last fill, if the worker has used it up quickly while the group's step
        went on. Otherwise a slow sync in that step would make the worker look slow, and shrink its
        prefetching.
        """
        if not self.ready and self.taken_at - self._filled_at < READY_SECONDS:
            self._filled_at = now

    def end(self) -> None:
        """Make the worker take no more messages. May be called in a signal handler."""
        self.is_ending = True
        self.tell()

    def tell(self) -> None:
        """Wake all waiting threads, and call the listeners."""
        self.arrivals.notify()
        for listener in list(self.listeners):
            listener()

    def is_stuck(self, now: float) -> bool:
        """Whether the worker has ready messages, and has taken none for STUCK_SECONDS."""
        return bool(self.ready) and now - max(self._filled_at, self.taken_at) > STUCK_SECONDS


@dataclass(frozen=True)
class Home:
    """The files, logs and services of a queue that all its worker groups share."""

    files: Files
    path: Path
    topic_id: str
    places: Places
    intake: Intake
    log: WorkLog
    letters: DeadLetters

    def log_at(self, place: int) -> Partition:
        """Return a log of messages, or that of the dead letters."""
        return self.letters.created() if place == LETTERS else self.places.at(place)


class Group:
    """One group of workers, and the thread that leases messages to them and stores their outcomes."""

    def __init__(self, home: Home, name: str, terms: Terms) -> None:
        self._home = home
        self._name = name
        self.running: Final = Running(home.files, home.path, name)
        self._wake = Arrivals()
        self._joining: deque[WorkerState] = deque()
        self._outcomes: deque[tuple[WorkerState, int, Job]] = deque()
        self._questions: deque[tuple[int, Callable[[LeaseTable], Any], Future[Any]]] = deque()
        """The calls of `ask`: a place, a function to call with its lease table, and the future for the
        result. Each caller waits for its answer, which bounds this queue.
        """
        self._bucket = Bucket(time.monotonic())
        self._workers: list[WorkerState] = []
        self._turn = 0
        """Counts fills, so that each begins with another partition."""
        self._ahead = ReadAhead(home.log_at)
        self._leased_bytes = 0
        """The memory of the messages that were leased for the current fill."""
        self._damaged: set[int] = set()
        """The places whose logs are corrupt. Nothing more is leased from them."""
        self._unreadable: MillpondError | OSError | None = None
        """The error of a read that failed during this step. `_step` raises it at its end."""
        self._steps: Counter[int] = Counter()
        """The number of the last step of each place's progress (rule Q1)."""
        self._loads: dict[int, int] = {}
        """The number of the load from which each place's lease table was made."""
        self._storing: dict[int, StoreProgress] = {}
        """The steps that are not stored yet, by place. They stay here after an error, and are tried again."""
        self._is_closing = False
        self._is_failing = False
        self.failure: BaseException | None = None
        has_letters = home.log.read(self._key(LETTERS)).is_closed
        logs = {**home.places.messages, **({LETTERS: home.letters.created()} if has_letters else {})}
        self._tables = self._load_lease_tables(logs, self.running.found, terms)
        """The lease table of each place."""
        self._thread = threading.Thread(target=self._run_thread, name="millpond-work", daemon=True)
        self._thread.start()

    def _load_lease_tables(
        self, logs: Mapping[int, Partition], begun: Sequence[Begun], terms: Terms
    ) -> dict[int, LeaseTable]:
        """Load the lease tables of these logs.

        `begun` has the messages that the last process was handling when it died. `terms` are the options of
        this process's first worker. Those of the last process are not stored, so they are assumed to be the
        same.
        """
        now = time.monotonic()
        now_ms = _now_ms()
        ends = {number: partition.bounds()[1] for number, partition in logs.items()}
        replies = self._home.log.ask(
            [LoadProgress(self._key(number), ((0, 0),), end) for number, end in ends.items()]
        )
        loaded = dict(zip(ends, replies, strict=True))
        self._loads |= {number: found.load for number, found in loaded.items()}
        # Only the first `concurrency` of these messages were running. The rest were taken, but not started.
        at_work = [
            each
            for each in begun
            if each.partition in loaded and _is_attempt_unsettled(loaded[each.partition].progress, each)
        ][: terms.concurrency]
        tables = {}
        for number, found in loaded.items():
            table = LeaseTable(
                found.progress,
                load=found.load,
                epoch_start=ends[number],
                epoch_began=now,
                now=now,
                now_ms=now_ms,
                jitter=random.random,
                has_letters=number != LETTERS,
                has_unsized_batches=True,
            )
            offsets = [each.offset for each in at_work if each.partition == number]
            # The last process died while handling these. Replay that as a worker that holds them and
            # disconnects.
            if offsets:
                holds = [(table.changes.new_ticket(), Range(offset, offset + 1)) for offset in offsets]
                table.connect("before", holds, now, terms)
                table.disconnect("before", now)
            # A broker would wait for earlier workers to reconnect. None can here, so move the table's time
            # past that wait.
            table.tick(now + LEADER_LEASE_SECONDS + AWAY_SECONDS, now_ms)
            table.allow_deferring()
            tables[number] = table
        return tables

    def _key(self, number: int) -> tuple[str, str, int]:
        return self._name, self._home.topic_id, number

    # --- for workers, in any thread -------------------------------------------------------------------

    def join(self, worker: WorkerState) -> None:
        """Add a worker to the group."""
        self._joining.append(worker)
        self._wake.notify()

    def leave(self, worker: WorkerState) -> None:
        """Remove a worker. Its `has_left` is set once its remaining messages are given back."""
        worker.is_ending = worker.is_leaving = True
        self._wake.notify()

    def settle(self, worker: WorkerState, ticket: int, job: Job) -> None:
        """Hand a message's outcome to the group's thread."""
        self._outcomes.append((worker, ticket, job))
        self._wake.notify()

    def wake(self) -> None:
        """Wake the group's thread, so that it checks for new records and idle workers."""
        self._wake.notify()

    def ask(self, place: int, function: Callable[[LeaseTable], T]) -> T:
        """Call a function with a lease table in the group's thread, and return its result once all changes
        of that table are stored. Raises OperationTimeout, and the group's failure.
        """
        answer: Future[T] = Future()
        self._questions.append((place, function, answer))
        self._wake.notify()
        deadline = time.monotonic() + ASK_SECONDS
        while time.monotonic() < deadline:
            self.check()
            with suppress(TimeoutError):
                return answer.result(FAILURE_SECONDS)
        raise OperationTimeout(what=f"waiting for work queue {self._name}", timeout=ASK_SECONDS)

    def close(self) -> None:
        """Stop the thread once all outcomes are stored. All workers must have left."""
        self._is_closing = True
        self._wake.notify()
        self._thread.join()
        self.running.close()

    # --- the thread -----------------------------------------------------------------------------------

    def _run_thread(self) -> None:
        try:
            self._loop_until_closed()
        except BaseException as error:  # the workers raise this error, instead of waiting for ever
            self.failure = error
            for worker in (*self._workers, *self._joining):
                worker.tell()

    def check(self) -> None:
        """Raise the error that ended the thread, if any."""
        if self.failure is not None:
            raise self.failure

    def _loop_until_closed(self) -> None:
        while True:
            seen = self._wake.count
            try:
                is_busy = self._step()
                self._is_failing = False
            except (MillpondError, OSError) as error:
                if not self._is_failing:
                    _logger.warning("work queue %s waits: %s", self._name, str(error))
                self._is_failing = True
                is_busy = False
                if self._is_closing:
                    return  # messages whose outcomes are not stored are redelivered
                time.sleep(FAILURE_SECONDS)
            if self._is_closing and not is_busy:
                return
            if not is_busy:
                self._wake.wait(seen, self._seconds_until_next_step())

    def _seconds_until_next_step(self) -> float:
        now = time.monotonic()
        due = [at for table in self._tables.values() if (at := table.wake_at(now)) is not None]
        return max(0.0, min([now + POLL_SECONDS, *due]) - now)

    def _step(self) -> bool:
        """Process outcomes, leases and dead letters once. Returns whether there may be more to do."""
        home = self._home
        now = time.monotonic()
        now_ms = _now_ms()
        self._connect_new_workers(now)
        leaving = [worker for worker in self._workers if worker.is_leaving]
        is_wanted = any(worker.is_idle for worker in self._workers)
        for worker in self._workers:
            worker.watch(now)
            if worker.is_ending or worker.is_paused or (is_wanted and worker.is_stuck(now)):
                self._release_prefetched(worker)
        while self._outcomes:
            self._take_outcome(*self._outcomes.popleft(), now_ms)
        for worker in leaving:  # after their last outcomes were taken
            self._disconnect(worker, now_ms)
        has_news = home.intake.poll()
        # Only the questions so far are answered in this step. Later ones may be about records that the tables
        # do not know yet.
        questions = len(self._questions)
        self._add_new_places(
            now, has_letters=any(self._questions[at][0] == LETTERS for at in range(questions))
        )
        for number, table in self._tables.items():
            partition = home.log_at(number)
            with partition.lock:
                table.advance(partition.log.log_start, partition.readable_end)
            for worker in self._workers:
                table.renew(worker.name, now)
            table.tick(now, now_ms)
            has_news |= self._pass_keys(number, table, now, now_ms)
        for _ in range(questions):
            self._answer(*self._questions.popleft())
        # While some worker is idle, only idle workers get messages.
        served = [it for it in self._workers if (it.is_idle or not is_wanted) and self._fill_worker(it, now)]
        # The workers that were served go to the end of the list. Otherwise a worker that releases a message
        # it cannot use would get that message again and again.
        self._workers = sorted(self._workers, key=served.__contains__)
        is_busy = any((self._store_progress(), self._produce_dead_letters(), has_news, served))
        self._tell_cancelled()
        for worker in served:
            worker.discount_step(time.monotonic())
        unreadable = self._unreadable
        self._unreadable = None
        if unreadable is not None:
            raise unreadable
        return is_busy

    def _answer(self, place: int, function: Callable[[LeaseTable], T], answer: Future[T]) -> None:
        """Call the function of one `ask`, and hand over its result once the table's changes are stored."""
        table = self._tables[place]
        give = partial(answer.set_result, function(table))
        if table.changes.has_changes:
            table.changes.answer_when_stored(Settled(give))
        else:
            give()

    def _tell_cancelled(self) -> None:
        """Mark the cancelled messages that workers hold, and take back those that have not started."""
        for table in self._tables.values():
            for name, ticket, offset in to_be_stopped(table):
                worker = next(each for each in self._workers if each.name == name)
                if (holder := worker.holders.get(ticket)) is not None and offset not in holder.cancelled:
                    holder.cancelled += (offset,)
                    worker.cancellations += 1
                    if any(job.is_cancelled for job in list(worker.ready)):
                        self._release_prefetched(worker)
                    worker.tell()

    def _connect_new_workers(self, now: float) -> None:
        while self._joining:
            worker = self._joining.popleft()
            self._workers.append(worker)
            for number, table in self._tables.items():
                table.connect(worker.name, (), now, worker.terms, redriven_only=number == LETTERS)

    def _add_new_places(self, now: float, *, has_letters: bool) -> None:
        """Load lease tables for logs that the first message of a priority has created meanwhile, and for the
        dead letters if somebody asks about them.
        """
        logs = self._home.places.messages
        if has_letters:
            logs = {**logs, LETTERS: self._home.letters.created()}
        if not logs.keys() <= self._tables.keys():
            new = {number: log for number, log in logs.items() if number not in self._tables}
            for number, table in self._load_lease_tables(new, (), Terms()).items():
                self._tables[number] = table
                for worker in self._workers:
                    table.connect(worker.name, (), now, worker.terms, redriven_only=number == LETTERS)

    def _release_prefetched(self, worker: WorkerState) -> None:
        """Release the messages that a worker has not started."""
        while worker.ready:
            with suppress(IndexError):
                worker.ready.popleft().put_back()

    def _disconnect(self, worker: WorkerState, now_ms: int) -> None:
        self._workers.remove(worker)
        for table in self._tables.values():
            table.leave(worker.name, now_ms)
            table.changes.answer_when_stored(Settled(worker))

    def _take_outcome(self, worker: WorkerState, ticket: int, job: Job, now_ms: int) -> None:
        assert job.outcome is not None, "it was settled"
        records = Range(job.offset + job.lease.shift, job.offset + job.lease.shift + 1)
        verdict = Verdict[job.outcome.name]
        settlement = Settlement(
            (worker, job), ticket, records, verdict, job.delay, job.reason, is_unstarted=job.is_unstarted
        )
        if job.limit is not None:
            settlement = settlement._replace(limit=Limit(*job.limit))
            if worker.terms.rate:
                # A parked message has not run, so it gives its token of the rate back.
                self._bucket.take(-1)
        self._tables[job.lease.place].settle(worker.name, settlement, now_ms)

    # --- messages -------------------------------------------------------------------------------------

    def _fill_worker(self, worker: WorkerState, now: float) -> bool:
        """Prefetch messages for a worker up to its limit, from its priorities by weight. Return whether it
        got any.
        """
        worker.is_fair = any(table.records.key_source for table in self._tables.values())
        self._leased_bytes = 0
        room = wanted_room = worker.room(now)
        count = len(self._home.places.partitions)
        if worker.terms.rate:
            room = max(0, min(room, self._bucket.room(worker.terms.rate, now)))
        self._turn += 1
        places = {"normal": [(self._turn + step) % count for step in range(count)]}
        places |= {priority_at(number): [number] for number in self._tables if number > LETTERS}
        if LETTERS in self._tables:
            places["normal"].insert(0, LETTERS)
        places = {name: numbers for name, numbers in places.items() if name in worker.turns.weights}
        if len(places) == 1:
            jobs = self._lease_messages(worker, next(iter(places.values())), room, now, 1.0)
        else:
            available = {name: self._count_available(numbers, now) for name, numbers in places.items()}
            turns = worker.turns.take(available, room, now)
            leased = {
                name: iter(self._lease_messages(worker, places[name], wanted, now, wanted / len(turns)))
                for name, wanted in Counter(turns).items()
            }
            jobs = [job for name in turns if (job := next(leased[name], None)) is not None]
        if worker.terms.rate:
            self._bucket.take(len(jobs))
        had_backlog = worker.has_backlog
        if wanted_room:
            worker.has_backlog = len(jobs) >= wanted_room
        if jobs:
            worker.fill(jobs, self._leased_bytes, now)
        elif had_backlog and not worker.has_backlog:
            worker.arrivals.notify()  # a poll may be waiting for the rest of its batch
        return bool(jobs)

    def _pass_keys(self, number: int, table: LeaseTable, now: float, now_ms: int) -> bool:
        """In a fair queue, read some new records and give their keys to the lease table, which needs them for
        taking turns. Returns whether this made progress.
        """
        if (start := table.records.wanted_key) is None or number in self._damaged:
            return False
        try:
            records = self._home.log_at(number).read(start, _READ_BYTES)
        except CorruptBatch as error:
            self._mark_damaged(number, error)
            return False
        except OffsetOutOfRange:
            # Retention has removed the records. The next step advances the table past them.
            return True
        except (MillpondError, OSError) as error:
            self._unreadable = error
            return False
        first = records[0].offset if records else table.high_watermark
        # The files with the records before `first` were lost.
        if first > start:
            table.records.skip_to(first)
            return True
        records = [record for at, record in enumerate(records, start) if record.offset == at]
        source = table.records.key_source
        name = source.removeprefix(HEADER)
        keys = [record.key if name == source else record.headers.get(name) for record in records]
        span = range(start, start + len(records))
        found = hashed(span, span, keys, source)
        while (wanted := table.records.wanted_key) is not None and wanted in span:
            table.records.take_keys(found, now, now_ms)
        return True

    def _count_available(self, places: Sequence[int], now: float) -> int:
        tables = [self._tables[number] for number in places if number not in self._damaged]
        for table in tables:
            table.records.look_ahead(now)
        return sum(table.records.available(now) for table in tables)

    def _lease_messages(
        self, worker: WorkerState, places: Sequence[int], count: int, now: float, share: float
    ) -> list[Job]:
        """Lease up to `count` messages to a worker, trying the logs in `places` in order. The messages take
        about the fraction `share` of READY_BYTES_MAX at most.
        """
        jobs: list[Job] = []
        full = self._leased_bytes + share * READY_BYTES_MAX
        places = [number for number in places if self._count_available([number], now)]
        for at, number in enumerate(places):
            # With fair turns, each log gets only its part of `count`. Otherwise the keys of the other
            # partitions would have to wait for a whole fill.
            most = count - (count * (len(places) - at - 1) // len(places) if worker.is_fair else 0)
            while len(jobs) < most and self._leased_bytes < full:
                leases = self._take_leases(worker, number, most - len(jobs), now)
                found = [job for lease in leases for job in self._jobs_of_lease(worker, number, lease)]
                self._leased_bytes += size_of(found)
                jobs += found
                if not found or self._unreadable is not None:
                    break
        return jobs

    def _take_leases(self, worker: WorkerState, number: int, count: int, now: float) -> list[Lease]:
        """Lease the next messages of a log, as far as one read reaches."""
        table = self._tables[number]
        if number in self._damaged or not table.records.available(now):
            return []
        due = table.records.first_due(now)
        end = table.high_watermark
        with suppress(MillpondError, OSError):  # `_read` will meet the same error, and handles it.
            offset = table.next_offset if due is None else due
            if chunk := self._ahead.chunk_at(number, offset, is_scattered=due is not None):
                end = chunk.end
        if due is None:
            return table.take(worker.name, count, now, end)
        lease = table.take_due(worker.name, 1 if number == LETTERS else count, now, end)
        return [] if lease is None else [lease]

    def _jobs_of_lease(self, worker: WorkerState, number: int, lease: Lease) -> list[Job]:
        """Read the records of a lease, and return them as messages. Offsets without a record are settled
        here.
        """
        holder = worker.holders[lease.ticket] = _LeaseHolder(self, worker, number, lease)
        jobs = []
        missing = range(*lease.records)
        found, unread_from = self._read(number, lease.records)
        if number == LETTERS and found:  # redriven dead letters are leased one by one
            message = revived(letter := found[0])
            found = [Record(letter.headers[f"{DEAD}topic"].decode(), *message[1:])]
            holder.shift = letter.offset - message.offset
        for record in found:
            job = Job(*record)
            job.lease = holder
            jobs.append(job)
        if len(jobs) < len(missing):
            for offset in set(missing) - {job.offset for job in jobs}:
                # An offset whose record was lost or removed counts as done. One that merely cannot be read
                # now is released.
                verdict = Verdict.ACK if offset < unread_from else Verdict.RELEASE
                settlement = Settlement(None, lease.ticket, Range(offset, offset + 1), verdict)
                self._tables[number].settle(worker.name, settlement, 0)
        return jobs

    def _read(self, number: int, records: Range) -> tuple[list[RawRecord], int]:
        """Return the records of a lease, and the first offset that could not be read. The records of a
        damaged partition wait until the queue is opened again.
        """
        found: list[RawRecord] = []
        position = records.start
        unread_from = records.end
        try:
            while position < records.end and (chunk := self._ahead.chunk_at(number, position)):
                found += chunk.between(position, records.end)
                position = chunk.end
        except OffsetOutOfRange:  # retention has removed the first ones
            unread_from = max(position, self._home.log_at(number).log.log_start)
        except CorruptBatch as error:
            unread_from = position
            self._mark_damaged(number, error)
        except (MillpondError, OSError) as error:
            unread_from = position
            self._unreadable = error
        return found, unread_from

    def _mark_damaged(self, number: int, error: CorruptBatch) -> None:
        self._damaged.add(number)
        _logger.error("group %s cannot continue in partition %d: %s", self._name, number, error)

    # --- storing --------------------------------------------------------------------------------------

    def _store_progress(self) -> bool:
        """Store each partition's next progress change, all with one sync, and wake the waiting workers."""
        for number, table in self._tables.items():
            if number not in self._storing and (change := table.next_change()) is not None:
                self._steps[number] += 1
                key = self._key(number)
                load = self._loads[number]
                step = self._steps[number]
                self._storing[number] = StoreProgress(key, load, step, change, WEIGHTS[priority_at(number)])
        if not self._storing:
            return False
        # After an error, the same steps are retried. Steps that claim slots of a limit are stored one by one,
        # so that each sees the slots that those before it were granted.
        self._home.log.ask([step for step in self._storing.values() if not step.change.claims])
        granted = {
            number: self._home.log.ask([step])[0]
            for number, step in self._storing.items()
            if step.change.claims
        }
        stored = self._storing
        self._storing = {}
        now = time.monotonic()
        now_ms = _now_ms()
        told: dict[WorkerState, None] = {}
        for number in stored:
            table = self._tables[number]
            table.stored(now, now_ms, *granted.get(number, ()))
            for answer in table.changes.pop_answers():
                assert isinstance(answer, Settled), "nobody asks for anything else"
                # The answer is for a message's outcome, for a call of `ask`, or for a worker that leaves.
                if isinstance(answer.caller, tuple):
                    worker, job = answer.caller
                    job.fate = answer
                    told[worker] = None
                elif isinstance(answer.caller, partial):
                    answer.caller()
                elif isinstance(answer.caller, WorkerState):
                    answer.caller.has_left = True
                    told[answer.caller] = None
        for worker in told:
            worker.tell()
        return True

    def _produce_dead_letters(self) -> bool:
        """Produce the next batch of dead letters of each partition, and delete old ones."""
        home = self._home
        is_busy = False
        # While the log of dead letters is damaged, the letters wait in the progress, and other jobs go on.
        for number, table in () if home.letters.is_damaged else self._tables.items():
            if not table.letters.has_next or number in self._damaged:
                continue
            is_busy = True
            if table.letters.producer is None:
                table.letters.set_producer_id(new_producer_id())
                continue
            # The progress has the batch's sequence number, so it is synced first. If a power loss took that
            # number back, later letters would use it again, and be dropped as a repetition.
            home.log.sync_with(source := home.log_at(number))
            home.letters.created().check_takes_appends()
            try:
                home.letters.produce(self._name, table.letters, source, number, self._ahead)
            except CorruptBatch as error:
                self._mark_damaged(number, error)
        home.letters.trim_if_due(home.log)
        return is_busy


def wait_for(arrivals: Arrivals, holds: Callable[[], object], timeout: float | None, what: str) -> None:
    """Wait until `holds()`, checking at each arrival. Raises OperationTimeout, which names `what`."""
    deadline = None if timeout is None else time.monotonic() + timeout
    while True:
        seen = arrivals.count
        if holds():
            return
        left = None if deadline is None else deadline - time.monotonic()
        if left is not None and left <= 0:
            assert timeout is not None, "there is a deadline"
            raise OperationTimeout(what=what, timeout=timeout)
        arrivals.wait(seen, left)


class _LeaseHolder:
    """The lease that a message belongs to, through which it is settled. Implements `Holder`."""

    def __init__(self, group: Group, worker: WorkerState, place: int, lease: Lease) -> None:
        self.place: Final = place
        self.failures: int = lease.failures
        self.is_last: bool = lease.is_last
        self.is_redriven = place == LETTERS
        self.shift = 0
        """The leased offset minus the message's offset. It is 0 except for a redriven dead letter, which is
        leased at its offset among the dead letters, but shown with that of the original message.
        """
        self.cancelled: tuple[int, ...] = ()
        self._group = group
        self._worker = worker
        self._ticket = lease.ticket
        self._is_fresh = lease.is_fresh
        self._slot = lease.slot

    def slot_key(self) -> int | None:
        """The key for which the lease came with a slot."""
        return self._slot

    def may_have_run(self) -> bool:
        """Whether a handler may have begun these messages under an earlier lease. This lease cannot expire,
        because it lasts as long as the process.
        """
        return not self._is_fresh

    def held_until(self) -> float:
        """Return infinity: the lease lasts as long as the process."""
        return math.inf

    def may_begin(self) -> bool:
        """Return True."""
        return True

    def is_cancelled(self, message: Message[Any, Any]) -> bool:
        """Whether the message was cancelled while this worker held it."""
        return message.offset + self.shift in self.cancelled

    def defer(self, message: Message[Any, Any]) -> None:
        """Stop counting the message as running, and free its row in the `Running` file. A message that is
        still in work without an outcome keeps its row, so that a crash counts against it.
        """
        assert isinstance(message, Job), "it was made here"
        row = message.slot
        message.slot = 0
        if row:
            self._worker.begun.pop(row, None)
            if message.is_in_work and message.outcome is None:
                message.slot = row
            else:
                self._group.running.end(row)
            self._worker.arrivals.notify()

    def settle(self, message: Message[Any, Any]) -> None:
        """Free the message's row in the `Running` file, and pass its outcome to the group's thread."""
        assert isinstance(message, Job), "it was made here"
        self.defer(message)
        self._group.settle(self._worker, self._ticket, message)

    def receipt(self, message: Message[Any, Any]) -> NoReturn:
        """Raise InvalidRequest: only messages from a cluster have receipts."""
        raise InvalidRequest(reason=f"message {message.id} does not come from a cluster")

    async def settled(self, message: Message[Any, Any]) -> None:
        """Wait until the message's outcome is durable, without blocking the event loop. Raises as `wait`."""
        assert isinstance(message, Job), "it was made here"
        loop = asyncio.get_running_loop()
        news = asyncio.Event()

        def listen() -> None:
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(news.set)

        self._worker.listeners[listen] = None
        try:
            while not (message.fate or self._group.failure):
                await news.wait()
                news.clear()
        finally:
            del self._worker.listeners[listen]
        self.wait(message, 0.0)

    def wait(self, message: Message[Any, Any], timeout: float | None) -> None:
        """Block until the outcome is durable. Raises LeaseLost, OperationTimeout, or the group's failure."""
        assert isinstance(message, Job), "it was made here"
        what = f"waiting for the outcome of {message.id}"
        group = self._group
        wait_for(self._worker.arrivals, lambda: message.fate or group.failure, timeout, what)
        if message.fate is None:
            group.check()
        assert message.fate is not None, "it was waited for"
        if message.fate.lost:
            raise LeaseLost(id=message.id)


def _is_attempt_unsettled(progress: Progress, begun: Begun) -> bool:
    """Whether the stored progress has no outcome for this attempt."""
    redelivery = progress.redeliveries.get(begun.offset)
    return (
        progress.is_open(begun.offset)
        and (0 if redelivery is None else redelivery.failures) == begun.failures
    )


def _no_time_limit_check(_now: float) -> None:
    return


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
