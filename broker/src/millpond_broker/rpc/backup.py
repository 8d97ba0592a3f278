"""The gRPC handlers of BackupService: backing a cluster up, and restoring it.

The SDK's `backup/` conducts both, and reads the records themselves as a consumer does. The metadata are
returned in the form of the requests that would create them again. `rpc/server.py` registers the service.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import Any, Final

import grpc

from millpond.v1 import backup_pb2 as pb
from millpond.v1 import schedules_pb2
from millpond.v1.access_pb2 import CreateTokenRequest, ScramVerifier, SetUserRequest
from millpond.v1.admin_pb2 import AlterQueueRequest, CreateTopicRequest, QueueDefaults
from millpond.v1.rights_pb2 import AccessRule, ChangeMembersRequest, ChangeQuotaRequest
from millpond.wire.errors import InvalidRequest
from millpond.wire.known_lines import KnownLines
from millpond.wire.origins import EARLIER_NOTE
from millpond.wire.schedules import made_id
from millpond_broker.broker import Broker
from millpond_broker.core.cluster.internal_topics import is_internal
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.queues.paused_keys import PausedKeys
from millpond_broker.core.queues.settings import to_pairs
from millpond_broker.core.schedules.messages import Message
from millpond_broker.queues.registry import REFUSED
from millpond_broker.replication.partition import Bounds
from millpond_broker.rpc.calls import MESSAGE_BYTES_MAX, unary
from millpond_broker.rpc.standby import StandbyService

WHOLE_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 4096
"""The largest state of a queue that a client without `in_parts` can read and restore."""


class BackupService:
    """Exports metadata, queue progress and scheduled messages, and restores records and queue progress."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._standby = StandbyService(broker)

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return self._standby.handlers() | {
            "ReadMetadata": unary(pb.ReadMetadataRequest, self._read_metadata),
            "ReadProgress": unary(pb.ReadProgressRequest, self._read_progress),
            "ReadScheduled": unary(pb.ReadScheduledRequest, self._read_scheduled),
            "HoldCommits": unary(pb.HoldCommitsRequest, self._hold_commits),
            "HoldScheduled": unary(pb.HoldScheduledRequest, self._hold_scheduled),
            "FindBatch": unary(pb.SentBatch, self._find_batch),
            "RestoreRecords": unary(pb.RestoreRecordsRequest, self._restore_records, MESSAGE_BYTES_MAX),
            "RestoreProgress": unary(pb.RestoreProgressRequest, self._restore_progress, MESSAGE_BYTES_MAX),
        }

    async def _read_metadata(self, request: pb.ReadMetadataRequest) -> pb.StoredMetadata:
        current = self._broker.metadata()
        # A broker that serves the copy of a data directory has rewritten its metadata. Backups get the
        # original.
        image = self._broker.options.original or current
        topics = [image.topics[key] for key in image.topics if not is_internal(key)]
        rights = image.access.rights
        has_had_role = image.role.since > 0  # a standby lacks what its source has withdrawn (rule M3)
        return pb.StoredMetadata(
            cluster_id=image.cluster_id or b"",
            version=current.version,
            has_withdrawals=image.access.has_withdrawals or has_had_role,
            topics=map(_stored_topic, topics),
            queues=_alter_queue_requests(topics),
            paused_keys=_stored_paused_keys(topics) if request.with_paused_keys else (),
            queue_defaults=[
                QueueDefaults(pattern=pattern, settings=dict(to_pairs(settings)))
                for pattern, settings in image.queue_defaults.items()
            ],
            tokens=[
                pb.StoredToken(
                    request=CreateTokenRequest(id=key, name=token.name, token_hash=token.token_hash),
                    expires_ms=token.expires_ms,
                )
                for key, token in image.access.tokens.items()
                if not token.issuer  # people sign in again
            ],
            issuers=[asdict(issuer.settings) for issuer in image.access.issuers.values()],
            users=[
                SetUserRequest(
                    name=name,
                    verifier=ScramVerifier(**user.verifier._asdict()),
                    other_keys=[keys._asdict() for keys in user.other_keys],
                )
                for name, user in image.access.users.items()
            ],
            rules=[AccessRule(**rule._asdict()) for rule in rights.rules],
            members=[
                ChangeMembersRequest(party=party, added=members) for party, members in rights.members.items()
            ],
            quotas=[
                ChangeQuotaRequest(subject=subject, set=dict(limits))
                for subject, limits in rights.quotas.items()
            ],
        )

    async def _read_progress(self, request: pb.ReadProgressRequest) -> pb.StoredProgress:
        key = request.group, request.topic_id.hex(), request.partition
        saving = self._broker.queues().saving
        known = KnownLines(request.known_lines)
        if request.rest:
            part = await saving.more(key, request.rest, known)
        elif request.in_parts:
            part = await saving.first(key)
            part = part._replace(lines=known.shortened(part.lines))
        else:
            part = await saving.whole(key, WHOLE_BYTES_MAX)
        return pb.StoredProgress(
            progress=part.lines,
            end=part.end,
            rest=part.rest,
            high_watermark=part.high_watermark,
            leader_epoch=part.leader_epoch,
            letters=None if part.letters is None else pb.LettersOnTheirWay(**part.letters._asdict()),
        )

    async def _read_scheduled(self, request: pb.ReadScheduledRequest) -> pb.StoredScheduled:
        offset = request.offset if request.HasField("offset") else None
        since = request.changed_since if request.HasField("changed_since") else None
        page = await self._broker.schedules().waiting(request.partition, offset, since)
        messages = [
            pb.WaitingMessage(number=number, message=_message_to_schedule(message))
            for number, message in page.messages.items()
        ]
        return pb.StoredScheduled(
            messages=messages,
            next_offset=page.next_offset,
            offset=page.offset,
            unchanged_from=page.unchanged_from,
        )

    async def _hold_commits(self, request: pb.HoldCommitsRequest) -> pb.HoldCommitsResponse:
        hold = self._broker.transactions().hold_commits
        leader_epoch, commits = await hold(
            request.partition, request.holder, request.hold_ms / 1000, {*request.topic_ids}
        )
        return pb.HoldCommitsResponse(leader_epoch=leader_epoch, commits=commits)

    async def _hold_scheduled(self, request: pb.HoldScheduledRequest) -> pb.HoldScheduledResponse:
        held = await self._broker.schedules().hold(request.partition, request.holder, request.hold_ms / 1000)
        batches = [
            pb.SentBatch(
                topic_id=bytes.fromhex(opened.produced_to),
                partition=opened.partition,
                producer_id=opened.producer_id,
                sequence=opened.sequence,
            )
            for opened in held.open
        ]
        return pb.HoldScheduledResponse(leader_epoch=held.leader_epoch, batches=held.batches, open=batches)

    async def _find_batch(self, request: pb.SentBatch) -> pb.FindBatchResponse:
        is_committed = self._broker.queues().saving.has_committed(
            request.topic_id, request.partition, request.producer_id, request.sequence
        )
        return pb.FindBatchResponse(is_committed=is_committed)

    async def _restore_records(self, request: pb.RestoreRecordsRequest) -> pb.RestoreRecordsResponse:
        restoring = self._broker.queues().restoring
        key = (request.topic_id, request.partition)
        bounds: Bounds
        if request.HasField("begin_at") + request.HasField("staged") + bool(request.batches) > 1:
            raise InvalidRequest(reason="a request may have only one of batches, begin_at and staged")
        if request.HasField("staged"):
            bounds = await self._standby.append_staged(request)
        elif request.HasField("begin_at"):
            bounds = await restoring.begin(*key, request.begin_at)
        else:
            self._standby.check_space(request)
            bounds = await restoring.append(*key, request.log_end, request.batches)
        if request.trim_before > 0:
            bounds = await restoring.trim(*key, request.trim_before)
        epoch = self._broker.topics().epochs_at(*key, [bounds.log_end]).get(bounds.log_end)
        return pb.RestoreRecordsResponse(
            log_start=bounds.log_start, log_end=bounds.log_end, leader_epoch=epoch
        )

    async def _restore_progress(self, request: pb.RestoreProgressRequest) -> pb.RestoreProgressResponse:
        key = request.group, request.topic_id.hex(), request.partition
        restore = self._broker.queues().restoring.restore_progress
        next_part = await restore(
            key, request.progress, request.part, has_more=request.has_more, dead_offsets=request.dead_offsets
        )
        return pb.RestoreProgressResponse(next_part=next_part)


def _stored_topic(topic: TopicImage) -> pb.StoredTopic:
    config = dict(topic.config_set)
    earlier = config.pop(EARLIER_NOTE, "")  # `millpond apply` would take it for a user's note
    request = CreateTopicRequest(
        name=topic.name,
        partitions=len(topic.partitions),
        replicas=topic.replicas,
        min_insync=topic.min_insync,
        config=config,
    )
    return pb.StoredTopic(topic_id=topic.topic_id, request=request, earlier_settings=earlier)


def _alter_queue_requests(topics: Iterable[TopicImage]) -> Iterator[AlterQueueRequest]:
    for topic in topics:
        for group, settings in topic.queues.items():
            pairs = {key: text for key, text in to_pairs(settings) if key not in REFUSED}
            yield AlterQueueRequest(topic=topic.name, group=group, set=pairs, may_create=True)


def _stored_paused_keys(topics: Iterable[TopicImage]) -> Iterator[pb.StoredPausedKeys]:
    for topic in topics:
        for group, settings in topic.queues.items():
            if settings.paused_keys:
                pages = PausedKeys.of(settings.paused_keys).pages()
                yield pb.StoredPausedKeys(topic=topic.name, group=group, pages=pages)


def _message_to_schedule(message: Message) -> schedules_pb2.MessageToSchedule:
    times = schedules_pb2.CronTimes(expression=message.cron, timezone=message.timezone)
    cron = None
    expiring_cron = None
    if message.ttl_ms:
        expiring_cron = schedules_pb2.ExpiringCronTimes(times=times, ttl_ms=message.ttl_ms)
    elif message.cron:
        cron = times
    has_generated_id = made_id(message.id) is not None
    return schedules_pb2.MessageToSchedule(
        topic_id=message.topic_id,
        id="" if has_generated_id else message.id,
        generated_id=message.id if has_generated_id else "",
        at_ms=None if message.cron else message.due_ms,
        cron=cron,
        expiring_cron=expiring_cron,
        key=message.key,
        value=message.value,
        headers=[
            schedules_pb2.ScheduledHeader(name=name, value=value) for name, value in message.given_headers
        ],
        priority=message.priority,
        owner=message.owner,
        delayed_at_ms=message.due_ms - 1 if message.cron else message.delayed_at_ms,
    )
