"""The schema registry, as a broker serves it.

The leader of `__schemas-0` has all schemas. It has each new schema validated and compared in the checker
process, and then lets `core.schemas.machine` decide the registration (rule C1).

`rpc.schemas` passes on clients' requests, and `schemas.record_checks` looks schemas up.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeVar

import msgspec

from millpond.wire.errors import BrokerNotReady, IncompatibleSchema, InvalidSchema, MillpondError
from millpond_broker.coordinators.host import MachineHost
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.core.cluster.internal_topics import SCHEMAS
from millpond_broker.core.leadership import Leadership, leadership_of
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.schemas.machine import (
    Configure,
    Delete,
    Read,
    Register,
    SchemaMachine,
    check_schema,
    check_subject,
)
from millpond_broker.core.schemas.state import Basis, Found, Schema, Schemas, Settings
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.metrics import Gauge
from millpond_broker.peers.control_messages import Coordinated, Reply, SchemaQuery
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schemas.checker.messages import ResolvedSchema
from millpond_broker.schemas.checker.process import ProcessChecker, SchemaChecker
from millpond_broker.system import Clock

T = TypeVar("T")

UNCHECKED: Final = Basis("", ())
"""A basis that matches no subject, so a registration with it can only find an existing schema."""
REASONS_MAX: Final = 20
COMPARE_SECONDS_MAX: Final = 20.0
"""The time limit for comparing a schema with all versions that it must be compatible with."""


class SchemaCoordinator:
    """Holds all schemas while this broker leads their partition."""

    def __init__(
        self,
        partition: Partition,
        *,
        clock: Clock,
        has_lease: Callable[[], bool],
        feature_level: Callable[[], int],
        leadership: Callable[[], Leadership],
    ) -> None:
        self.machine: Final = SchemaMachine(leadership)
        self.host: Final = MachineHost(
            partition, self.machine, clock=clock, has_lease=has_lease, feature_level=feature_level
        )

    async def run(self) -> None:
        """Serve until the leadership ends."""
        await self.host.run()


class SchemaRegistry:
    """Registers, finds and deletes schemas. `run` is its task. All methods also raise as
    `Coordinators.at`.
    """

    def __init__(
        self,
        partitions: ReplicaManager,
        metadata: Proposing,
        clock: Clock,
        *,
        broker_id: int,
        others: OtherBrokers,
        checking: SchemaChecker | None = None,
    ) -> None:
        """`checking`: validates and compares schemas; by default in a child process."""
        self._broker_id = broker_id
        self._others = others
        self._metadata = metadata
        self._checking = checking or ProcessChecker()

        def start(partition: Partition) -> SchemaCoordinator:
            leader_epoch = partition.leading()[1].config.leader_epoch
            return SchemaCoordinator(
                partition,
                clock=clock,
                has_lease=partitions.has_lease,
                feature_level=lambda: metadata.image.feature_level,
                leadership=lambda: leadership_of(metadata.image, *partition.key, leader_epoch),
            )

        self._coordinators = Coordinators(SCHEMAS, partitions, metadata, start, broker_id)

    async def run(self) -> None:
        """Run the schema coordinator whenever this broker leads its partition, until cancelled."""
        try:
            await self._coordinators.run()
        finally:
            await self._checking.close()

    def gauges(self) -> Iterator[Gauge]:
        """Yield the registry's counts and size, if this broker is its coordinator."""
        for coordinator in self._coordinators.serving():
            schemas = coordinator.machine.state
            yield "schema_subjects", {}, len(schemas.subjects)
            yield "schema_versions", {}, sum(map(len, schemas.subjects.values()))
            yield "schema_bytes", {}, schemas.size_bytes

    def size_bytes(self, prefix: str) -> int:
        """Return the size of the schemas whose subjects have this prefix; 0 on brokers without the
        registry.
        """
        return sum(each.machine.state.size_of(prefix) for each in self._coordinators.serving())

    async def _ask_coordinator(self, request: Register | Delete | Configure | Read) -> Any:
        return await self._coordinators.at(0).host.ask(request)

    async def read(self, find: Callable[[Schemas], T]) -> T:
        """Call `find` on the registry's state, and return its result or raise its error. It sees a state at
        least as new as any earlier response.
        """
        found: T = await self._ask_coordinator(Read(find))
        return found

    # --- schemas ----------------------------------------------------------------------------------------

    async def register(
        self,
        subject: str,
        schema: Schema,
        *,
        normalize: bool,
        schema_id: int = 0,
        version: int = 0,
        lenient: bool = False,
    ) -> Found:
        """Register a schema as a subject's next version, or return the version that already has it. Raises
        InvalidSchema, IncompatibleSchema and SchemaProtected. `lenient`: see `_compare_leniently`.
        """
        check_subject(subject)
        stored = await self._validate_for_storage(subject, schema, normalize=normalize, is_new=True)
        # The first round only finds out whether the subject already has the schema. Each further round
        # registers it on the basis with which it was just compared (rule C1).
        basis = UNCHECKED
        while True:
            found: Found | None = await self._ask_coordinator(
                Register(subject, stored, basis, schema_id, version)
            )
            if found is not None:
                return found
            basis = await self.read(lambda schemas: schemas.basis(subject))
            if reasons := await self._compare(stored, basis, lenient=lenient):
                raise IncompatibleSchema(subject=subject, reason="; ".join(reasons))

    async def find(self, subject: str, schema: Schema, *, normalize: bool, deleted: bool) -> Found:
        """Return the version of a subject with this schema. Raises UnknownSchema and InvalidSchema."""
        # This raises UnknownSchema for an unknown subject, before the schema is validated.
        await self.read(lambda schemas: schemas.version(subject, 0, deleted=deleted))
        stored = await self._validate_for_storage(subject, schema, normalize=normalize)
        return await self.read(lambda schemas: schemas.find(subject, stored, deleted=deleted))

    async def check(
        self, subject: str, schema: Schema, *, normalize: bool, version: int | None, lenient: bool = False
    ) -> Sequence[str]:
        """Return the incompatibilities that would keep a schema from being the subject's next version. With a
        `version`, which may be 0 for the latest, it is compared with that one only. Raises UnknownSchema and
        InvalidSchema.
        """

        def basis_of(schemas: Schemas) -> Basis:
            if version is None:
                return schemas.basis(subject)
            found = schemas.version(subject, version)
            level = schemas.compatibility(subject)
            return Basis(level, () if level == "NONE" else (found,))

        basis = await self.read(basis_of)
        stored = await self._validate_for_storage(subject, schema, normalize=normalize, is_new=True)
        return await self._compare(stored, basis, lenient=lenient)

    async def delete(self, subject: str, version: int | None, *, permanent: bool) -> tuple[int, ...]:
        """Delete one version or all, and return their numbers. Raises UnknownSchema and SchemaProtected."""
        numbers: tuple[int, ...] = await self._ask_coordinator(Delete(subject, version, permanent))
        return numbers

    async def configure(
        self, subject: str, compatibility: str | None, mode: str | None, *, force: bool
    ) -> Settings:
        """Change a subject's settings, and return them. Raises InvalidRequest and SchemaProtected."""
        settings: Settings = await self._ask_coordinator(Configure(subject, compatibility, mode, force))
        return settings

    # --- for brokers that check values --------------------------------------------------------------------

    async def look_up(self, query: SchemaQuery) -> tuple[int, ResolvedSchema | None]:
        """Return the id of a subject's latest schema (0 if none), and the requested schema (None if the
        subject has none with this id). The query goes to the broker that has the registry. Raises
        BrokerNotReady.
        """
        topic = self._metadata.image.topics.get(SCHEMAS.topic_id)
        leader = None if topic is None else topic.partitions[0].leader
        if topic is None:
            return 0, None
        if leader is None:
            raise BrokerNotReady(reason=f"{SCHEMAS.name}-0 has no leader now")
        if leader == self._broker_id:
            return await self.read(lambda schemas: run_query(schemas, query))
        latest, values = json.loads(await self._others.ask(leader, query))
        return latest, None if values is None else msgspec.convert(values, ResolvedSchema)

    async def answer(self, query: SchemaQuery) -> Reply:
        """Answer another broker's schema query from this broker's registry."""
        try:
            found = await self.read(lambda schemas: run_query(schemas, query))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))
        return Coordinated(json.dumps(found).encode())

    # --- validating and comparing ---------------------------------------------------------------------

    async def _validate_for_storage(
        self, subject: str, schema: Schema, *, normalize: bool, is_new: bool = False
    ) -> Schema:
        """Validate a schema, and return it in the form in which it is stored. A schema that is registered
        already, or is being imported, may have faults that would bar a new one.
        """
        check_schema(schema)

        def resolved(schemas: Schemas) -> tuple[Schema, ResolvedSchema]:
            references = tuple(
                each if each.version else each._replace(version=schemas.latest(each.subject))
                for each in schema.references
            )
            whole = schema._replace(references=references)
            return whole, resolve_references(schemas, whole, is_new=is_new)

        schema, whole = await self.read(resolved)
        try:
            checked = await self._checking.read(whole, normalize=normalize)
        except InvalidSchema:
            if schema.kind == "PROTOBUF":  # protoc has no lenient mode, so a second try would fail too
                raise
            checked = await self._checking.read(whole, normalize=normalize, strict=False)
            stored = schema._replace(text=checked.text, descriptor=checked.descriptor)
            if not await self.read(
                lambda schemas: schemas.id_of(stored) or schemas.mode(subject) == "IMPORT"
            ):
                raise
        return schema._replace(text=checked.text, descriptor=checked.descriptor)

    async def _compare(self, new: Schema, basis: Basis, *, lenient: bool) -> Sequence[str]:
        """Return why a schema is incompatible with earlier versions. Raises InvalidSchema and
        BrokerNotReady.
        """
        try:
            async with asyncio.timeout(COMPARE_SECONDS_MAX):
                reasons = await self._compare_all(new, basis)
                return await self._compare_leniently(new, basis) if reasons and lenient else reasons
        except TimeoutError:
            reason = (
                f"it was not compared with {len(basis.versions)} versions within {COMPARE_SECONDS_MAX:g} s"
            )
            raise BrokerNotReady(reason=reason) from None

    async def _compare_leniently(self, new: Schema, basis: Basis) -> Sequence[str]:
        """Compare a model's schema, assuming that no version writes properties that it does not declare.

        A field could then be removed, and return with another type. So the schema must also have no
        incompatibility with an earlier version that the basis does not have already.
        """
        if reasons := await self._compare_all(new, basis, lenient=True):
            return reasons
        oldest = basis.versions[0]
        for found in await self.read(lambda schemas: schemas.versions(oldest.subject)):
            if found.version >= oldest.version:
                break
            earlier = Basis(basis.compatibility, (found,))
            if reasons := await self._compare_all(new, earlier, lenient=True):
                accepted = await self._compare_all(oldest.schema, earlier, lenient=True)
                if added := [reason for reason in reasons if reason not in accepted]:
                    return added
        return []

    async def _compare_all(self, new: Schema, basis: Basis, *, lenient: bool = False) -> Sequence[str]:
        level = basis.compatibility.removesuffix("_TRANSITIVE")
        reasons: list[str] = []
        for found in reversed(basis.versions):
            if found.schema == new:
                continue
            ours, theirs = await self.read(
                lambda schemas, old=found.schema: (
                    resolve_references(schemas, new),
                    resolve_references(schemas, old),
                )  # type: ignore[misc]  # mypy does not see the type of a default
            )
            if level in ("BACKWARD", "FULL"):
                told = await self._checking.compare(reader=ours, writer=theirs, lenient=lenient)
                reasons += [f"it cannot read version {found.version}: {reason}" for reason in told]
            if level in ("FORWARD", "FULL"):
                told = await self._checking.compare(reader=theirs, writer=ours, lenient=lenient)
                reasons += [f"version {found.version} cannot read it: {reason}" for reason in told]
            if len(reasons) >= REASONS_MAX:
                break
        return reasons[:REASONS_MAX]


def run_query(schemas: Schemas, query: SchemaQuery) -> tuple[int, ResolvedSchema | None]:
    """Return the id of the subject's latest schema (0 if none), and the requested schema or None."""
    subject = query.subject
    schema_id = query.id
    versions = schemas.subjects.get(subject, {})
    live = {number: version.id for number, version in versions.items() if not version.deleted}
    latest = live[max(live)] if live else 0
    is_there = schemas.has(schema_id) and (not subject or schema_id in live.values())
    return latest, resolve_references(schemas, schemas.schema(schema_id)) if is_there else None


def resolve_references(schemas: Schemas, schema: Schema, *, is_new: bool = False) -> ResolvedSchema:
    """Return a schema together with all schemas that it references. Raises InvalidSchema."""
    used = schemas.used_by(schema, is_new=is_new)
    return ResolvedSchema(
        schema.kind,
        schema.text,
        schema.descriptor,
        tuple((name, each.text, each.descriptor) for name, each in used.items()),
    )
