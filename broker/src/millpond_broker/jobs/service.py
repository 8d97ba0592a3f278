"""Starts and ends the owners of jobs with this broker's leaderships, and answers other brokers' owners.

A partition has an owner only while this broker leads it. `features`
makes the one `JobOwners`, and `rpc.keys` finds an owner for the commands of clients.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from millpond._jobs.backend_types import Place
from millpond._jobs.call import encode as encode_json
from millpond._jobs.owner.commands import Counted, CountJobs, Flush, Sighting, decode_answer, decode_command
from millpond._jobs.selection import Selection
from millpond.wire.companions import DEAD, DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, Outcome, UnsupportedFormat
from millpond.wire.jobs import is_queue_of_app
from millpond.wire.ranges import Range
from millpond_broker.coordinators.internal_producer import InternalProducer
from millpond_broker.core.cluster.companions import owner_of
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.queues.administration import State
from millpond_broker.jobs.lanes import Lanes
from millpond_broker.jobs.leader import PartitionJobs
from millpond_broker.jobs.outcomes import AttemptWatcher
from millpond_broker.jobs.requests import (
    Append,
    Decide,
    Request,
    Search,
    Searched,
    decode_answers,
    decode_request,
    encode,
)
from millpond_broker.keys.leader import PartitionKeys
from millpond_broker.keys.service import Keys
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import AskAboutJobs, Coordinated, Reply
from millpond_broker.peers.others import ASK_SECONDS_MAX, OtherBrokers
from millpond_broker.queues.service import Queue, WorkQueues
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock, is_idle
from millpond_broker.ticks import event_or_tick

POLL_SECONDS: Final = 1.0
"""How often to check whether leaderships have ended, while there are any owners."""
ASKED_MAX: Final = 128
"""How many requests are under way to one broker. Queues and transactions share the same link."""
WITHDRAW_SECONDS: Final = 2.0
"""How long a withdrawal waits for a running body to stop."""

_STATE_TOPIC: Final = re.compile(r"((?:.+\.)?tasks\..+\.)state")
_PLACES: Final[dict[State, Place]] = {
    State.READY: "ready",
    State.LEASED: "leased",
    State.WAITING: "waiting",
    State.DEAD: "dead",
    State.SETTLED: "settled",
}


class JobOwners:
    """Finds the `PartitionJobs` of a partition. `run` is its task."""

    def __init__(
        self,
        metadata: Metadata,
        partitions: ReplicaManager,
        keys: Keys,
        queues: WorkQueues,
        *,
        internal_producer: InternalProducer,
        others: OtherBrokers,
        clock: Clock,
        broker_id: int,
        new_id: Callable[[], bytes],
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._keys = keys
        self._queues = queues
        self._internal_producer = internal_producer
        self._others = others
        self._clock = clock
        self._broker_id = broker_id
        self._new_id = new_id
        self._pace = partitions.reading_pace
        self.attempts: Final = AttemptWatcher(lambda: metadata.image, clock)
        self._led: dict[PartitionKeys, PartitionJobs] = {}
        """The partitions that have an owner here, by their key index."""
        self._new: dict[PartitionKeys, None] = {}
        """The key indexes of state topics that have no owner yet."""
        self._has_new = asyncio.Event()
        self._turns: dict[int, asyncio.Semaphore] = {}
        """By broker: what bounds the requests that are under way to it."""
        self._is_running = False
        self._is_read_only = metadata.image.role.is_read_only
        keys.on_index = self._note_index

    def _note_index(self, keys: PartitionKeys) -> None:
        if _STATE_TOPIC.fullmatch(keys.partition.name.topic):
            self._new[keys] = None
            self._has_new.set()

    async def run(self) -> None:
        """Keep an owner for each partition that needs one, until cancelled."""
        self._is_running = True
        end_following = self._metadata.subscribe(self._follow_role)
        try:
            while True:
                self._has_new.clear()
                for keys in [keys for keys, jobs in self._led.items() if not jobs.fits_role]:
                    self._new[keys] = None
                    await self._stop(keys)
                self._new = {keys: None for keys in self._new if not keys.has_ended}
                for keys in list(self._new):
                    self._start(keys)
                for keys in [keys for keys in self._led if keys.has_ended]:
                    await self._stop(keys)
                if self._led or self._new:
                    await event_or_tick(self._has_new, POLL_SECONDS)
                else:
                    await self._has_new.wait()
        finally:
            end_following()
            self._is_running = False
            for keys in list(self._led):
                await self._stop(keys)

    def _follow_role(self, image: MetadataImage) -> None:
        """Have the owners replaced when the cluster stops or begins to take writes (rule M1)."""
        if image.role.is_read_only != self._is_read_only:
            self._is_read_only = image.role.is_read_only
            self._has_new.set()

    def _start(self, keys: PartitionKeys) -> None:
        assert keys not in self._led, "a partition has one owner (rule J1)"
        self._new.pop(keys, None)
        name = _STATE_TOPIC.fullmatch(keys.partition.name.topic)
        rules = keys.partition.options.keys
        if name is None or rules is None:
            raise InvalidRequest(reason=f"topic {keys.partition.name.topic!r} has the state of no app")
        lanes = self._lanes_of(keys) or Lanes(name[1], lambda: self._metadata.image, self._clock, self._ask)
        jobs = self._led[keys] = PartitionJobs(
            keys,
            rules,
            lanes,
            self._clock,
            new_id=self._new_id,
            ask=self._ask,
            pace=self._pace,
            on_finish=partial(self.attempts.note_finish, keys.partition.topic_id),
        )
        keys.on_written = partial(self.attempts.note_writes, keys.partition.topic_id)
        if not (jobs.only_reads or is_idle(self._clock)):
            jobs.owner.start_timers()

    async def _stop(self, keys: PartitionKeys) -> None:
        reason = f"this broker no longer owns the jobs of {keys.partition.name}"
        jobs = self._led.pop(keys)
        await jobs.owner.stop(BrokerNotReady(reason=reason, outcome=Outcome.UNKNOWN))
        if self._lanes_of(keys) is not jobs.lanes:
            await jobs.lanes.stop()

    def _lanes_of(self, keys: PartitionKeys) -> Lanes | None:
        """Return the lanes of the app's other owners here. With them, their messages share appends."""
        topic_id = keys.partition.topic_id
        return next(
            (jobs.lanes for led, jobs in self._led.items() if led.partition.topic_id == topic_id), None
        )

    def find(self, topic_id: bytes, number: int) -> PartitionJobs:
        """Return a partition's owner, and start it if necessary. Raises as `Keys.find`, BrokerNotReady, and
        InvalidRequest for a topic that is no app's state.
        """
        keys = self._keys.find(topic_id, number)
        if keys not in self._led:
            if not self._is_running:
                raise BrokerNotReady(reason="this broker is starting or stopping")
            self._start(keys)
        return self._led[keys]

    async def check_deletable(self, name: str) -> None:
        """Raise InvalidRequest if a topic is an app's queue or state, and has unfinished jobs (rule J20), and
        BrokerNotReady if that cannot be told now. A standby and a restore replace such topics on purpose.
        """
        image = self._metadata.image
        doomed = image.topics.get(image.topic_ids.get(name, b""))
        app = _STATE_TOPIC.fullmatch(name)
        if doomed is None or image.role.is_read_only or doomed.config.restoring:
            return
        await self._flush(name if app else f"{name.rpartition('.queue-')[0]}.state")
        count = 0
        for topic in [it for it in image.topics.values() if is_queue_of_app(it.name)]:
            queue = owner_of(image, topic)
            is_of_app = app is not None and topic.name.startswith(f"{app[1]}queue-")
            if (is_of_app or name == queue.name) and queue.name in queue.queues:
                count += await self._queues.growth.count_unsettled(topic, queue.name)
        without_message = encode_json(CountJobs("any", Selection(("scheduled", "queued"))))
        has_owners = app is not None and doomed.config.key_index == "true"
        for number in range(len(doomed.partitions)) if has_owners else ():
            (encoded,) = decode_answers(await self._ask(Decide(doomed.topic_id, number, [without_message])))
            if not isinstance(answer := decode_answer(encoded), Counted):
                raise BrokerNotReady(reason=f"the jobs in {name!r} are still being counted")
            count += sum(answer.counts.values())
        if count:
            raise InvalidRequest(
                reason=f"deleting {name!r} would lose {count:,} unfinished jobs. Let them finish or cancel"
                " them, or remove the app with all its topics with `millpond tasks delete`"
            )

    async def _flush(self, name: str) -> None:
        """If this names an app's state topic, wait for the messages of the jobs that were just accepted."""
        image = self._metadata.image
        state = image.topics.get(image.topic_ids.get(name, b""))
        has_owners = state is not None and _STATE_TOPIC.fullmatch(name) and state.config.key_index == "true"
        if state is not None and has_owners and not state.config.restoring:
            for number in range(len(state.partitions)):
                await self._ask(Decide(state.topic_id, number, [encode_json(Flush("any"))]))

    # --- requests of owners -----------------------------------------------------------------------------

    async def _ask(self, request: Request) -> bytes:
        """Send a request to the leader of its partition. After BrokerNotReady, the outcome is unknown."""
        topic = self._metadata.image.topics.get(request.topic_id)
        leader = None if topic is None else topic.partitions[request.partition].leader
        if leader is None:
            raise BrokerNotReady(reason=f"partition {request.partition} of a job's topic has no leader now")
        if leader == self._broker_id:
            return await self._serve(request)
        async with self._turns.setdefault(leader, asyncio.Semaphore(ASKED_MAX)):
            return await self._others.ask(leader, AskAboutJobs(encode(request)))

    async def answer(self, question: AskAboutJobs) -> Reply:
        """Serve the request of an owner on another broker."""
        try:
            return Coordinated(await self._serve(decode_request(question.request)))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))
        except ValueError as error:
            return Coordinated(b"", Refused.of(UnsupportedFormat(what=f"a request about jobs: {error}")))

    async def _serve(self, request: Request) -> bytes:
        """Serve a request for a partition that this broker leads, and return the encoded reply."""
        try:
            async with asyncio.timeout(ASK_SECONDS_MAX):
                match request:
                    case Decide():
                        owner = self.find(request.topic_id, request.partition).owner
                        answers = await owner.ask([decode_command(command) for command in request.commands])
                        return encode([encode_json(answer) for answer in answers])
                    case Append():
                        return await self._append(request)
                    case Search():
                        return encode(await self._search(request))
        except TimeoutError as error:
            if isinstance(error, MillpondError):
                raise
            raise BrokerNotReady(
                reason="the replicas did not answer in time", outcome=Outcome.UNKNOWN
            ) from None

    async def _append(self, request: Append) -> bytes:
        partition = self._partitions.find(request.topic_id, request.partition)
        log, _ = partition.leading()
        if not request.passes_depth:
            self._queues.backlogs.check_room(partition, request.batch, None)
        offset = log.log_end  # the append happens before anything else runs
        await self._internal_producer.append(request.topic_id, request.partition, request.batch)
        return b"%d" % offset

    async def _search(self, request: Search) -> Searched:
        """Find a message by its key, and withdraw or discard it if the request says so."""
        queues = self._queues
        queue = Queue(request.group, request.topic_id, request.partition)
        epoch = queues.leader_epoch(queue)
        found = await queues.find(queue, request.key.encode())
        if found is None:
            log, _ = self._partitions.find(request.topic_id, request.partition).leading()
            return Searched(has_letters=queues.has_letters(request.topic_id), log_start=log.log_start)
        offset = found.message.offset
        state = found.located.state
        listed = found.located.listed
        is_cancelled = never_ran = False

        if state is State.DEAD and request.action == "discard":
            partition = self._partitions.find(request.topic_id, request.partition)
            if not partition.name.topic.endswith(DEAD_LETTERS):
                raise BrokerNotReady(reason="the dead letter is still being produced")
            await queues.change(queue, [Range(offset, offset + 1)], [], leader_epoch=epoch)
        elif state is not State.DEAD and request.action != "find":
            wait_s = WITHDRAW_SECONDS if request.action == "withdraw" else 0.0
            state, is_cancelled, never_ran = await queues.cancel(queue, offset, wait_s, epoch)
            if state is State.READY:
                raise BrokerNotReady(reason="a new leader waits for the workers of the last one")
        sighting = Sighting(_PLACES[state], listed.failures, listed.reason)
        if state is State.DEAD:
            sighting = _letter_in(found.message.headers) or sighting
        is_settled = state is State.SETTLED
        return Searched(
            sighting, is_cancelled and is_settled, never_ran, queues.has_letters(request.topic_id)
        )


def _letter_in(headers: Mapping[str, bytes | None]) -> Sighting | None:
    """Return what the headers of a dead letter say. None if they are not those of a dead letter."""
    attempts = headers.get(f"{DEAD}attempts")
    reason = headers.get(f"{DEAD}reason") or b""
    if attempts is None or not attempts.isdigit():
        return None
    return Sighting("dead", int(attempts), reason.decode(errors="replace"))
