"""Checks the values of batches for topics with the setting `schema`, in processes of their own (rule C2).

`serving.produce`, `keys.stream` and `rpc.schedules` have values checked before they are stored.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady, InvalidRecord, InvalidSchema, MillpondError
from millpond.wire.positions import positions_text
from millpond_broker.core.cluster.companions import owner_of
from millpond_broker.core.schemas.subjects import subject_of
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.metrics import Gauge
from millpond_broker.peers.control_messages import SchemaQuery
from millpond_broker.schemas.checker.messages import LoadSchema, ResolvedSchema, ValidateBatch, Verdict
from millpond_broker.schemas.checker.pool import CheckerPool
from millpond_broker.schemas.checker.process import ProcessChecker
from millpond_broker.schemas.registry import SchemaRegistry
from millpond_broker.system import Clock

FRESH_SECONDS: Final = 5.0
"""How long the id of a subject's latest schema is cached. It is looked up again before a value is refused."""
CACHE_SECONDS: Final = 60.0
"""The time after which schemas are fetched again, because one may have been deleted."""
POLL_SECONDS_MAX: Final = 3.0
"""How long a query to the registry may take."""
POSITIONS_CHARACTERS_MAX: Final = 500
"""The longest list of refused positions in an error, which must stay small. Clients resend the records that
the list omits.
"""
SCHEMAS_MAX: Final = 100
"""The most schemas that one batch may name and that are not cached. Clients resend a batch with more in
parts.
"""


class _LatestSchemaId(NamedTuple):
    id: int
    asked_at: float


class RecordChecks:
    """Validates batches in checker processes, and loads the schemas that they need from the registry."""

    def __init__(self, metadata: Proposing, registry: SchemaRegistry, clock: Clock) -> None:
        self._metadata = metadata
        self._registry = registry
        self._clock = clock
        self._checkers = CheckerPool(ProcessChecker)
        self._latest: dict[str, _LatestSchemaId] = {}
        self._counts: dict[bytes, Counter[str]] = {}
        """By topic id: how many records were checked, and how many were refused."""

    async def close(self) -> None:
        """End the checker processes."""
        await self._checkers.close()

    def are_needed(self, topic_id: bytes) -> bool:
        """Whether the topic's `schema` setting requires its batches to be validated."""
        topic = self._metadata.image.topics.get(topic_id)
        return topic is not None and topic.config.schema != "none"

    async def check(self, topic_id: bytes, batch: bytes) -> None:
        """Validate a batch. Raises InvalidRecord, which names the refused records, and BrokerNotReady."""
        image = self._metadata.image
        topic = image.topics.get(topic_id)
        if topic is None or topic.config.schema == "none":
            return
        only_ids = topic.config.schema == "id"
        subject = "" if only_ids else subject_of(owner_of(image, topic).name, "value")
        began = self._clock.monotonic()
        unregistered = set[int]()
        # The number of the current period. Checkers ignore the schemas that were loaded in another one.
        since = int(began / CACHE_SECONDS)
        latest = await self._latest_schema_id(subject, began - FRESH_SECONDS)
        requested = set[int]()
        fetched: list[LoadSchema] = []
        # Each round either decides the batch, or learns something for the next: schemas that the checker
        # lacks, or a newer latest schema.
        while True:
            question = ValidateBatch(subject, since, latest, tuple(sorted(unregistered)), only_ids, batch)
            try:
                # Each round may get another checker, so all schemas fetched so far are loaded again.
                async with self._checkers.check_out(topic_id) as checker:
                    for each in fetched:
                        await checker.load_schema(each)
                    verdict = await checker.validate_batch(question)
                requested.update(verdict.unknown)
                if len(requested) > SCHEMAS_MAX:
                    raise InvalidSchema(reason=f"a batch names more than {SCHEMAS_MAX} schemas")
                for schema_id in verdict.unknown:
                    _, schema = await self._look_up(subject, schema_id)
                    if schema is None:
                        unregistered.add(schema_id)
                    else:
                        fetched.append(LoadSchema(subject, since, schema_id, schema))
            except InvalidSchema as error:
                raise InvalidRecord(reason=f"topic {topic.name!r}: {error.reason}") from None
            if verdict.unknown:
                continue
            if not verdict.wrong:
                self._count_records(topic_id, verdict)
                return
            newer = await self._latest_schema_id(subject, began)
            if newer == latest:
                self._count_records(topic_id, verdict)
                positions = positions_text(verdict.wrong, POSITIONS_CHARACTERS_MAX)
                reason = f"topic {topic.name!r} does not accept the value: {verdict.reason}"
                raise InvalidRecord(reason=reason, positions=positions)
            latest = newer

    def gauges(self) -> Iterator[Gauge]:
        """Yield, by topic, how many records this broker has checked and refused."""
        for topic_id, counts in list(self._counts.items()):
            if (topic := self._metadata.image.topics.get(topic_id)) is None:
                del self._counts[topic_id]
                continue
            for name in ("checked", "refused"):
                yield f"schema_{name}_total", {"topic": topic.name}, counts[name]

    def _count_records(self, topic_id: bytes, verdict: Verdict) -> None:
        counts = self._counts.setdefault(topic_id, Counter())
        counts["checked"] += verdict.checked
        counts["refused"] += len(verdict.wrong)

    async def _look_up(self, subject: str, schema_id: int) -> tuple[int, ResolvedSchema | None]:
        """Like `SchemaRegistry.look_up`, but raise BrokerNotReady for any failure: the batch is not at fault,
        and has not been written.
        """
        try:
            async with asyncio.timeout(POLL_SECONDS_MAX):
                return await self._registry.look_up(SchemaQuery(subject, schema_id))
        except (MillpondError, TimeoutError) as error:
            reason = f"the schema registry does not answer: {str(error) or 'it takes too long'}"
            raise BrokerNotReady(reason=reason) from None

    async def _latest_schema_id(self, subject: str, since: float) -> int:
        """Return the id of the subject's latest schema, as looked up after `since`; 0 if there is none."""
        if not subject:
            return 0
        known = self._latest.get(subject)
        if known is None or known.asked_at < since:
            asked_at = self._clock.monotonic()
            latest, _ = await self._look_up(subject, 0)
            known = self._latest[subject] = _LatestSchemaId(latest, asked_at)
        return known.id
