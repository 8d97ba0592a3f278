"""The state of the schema registry, and queries on it.

`core.schemas.machine` owns the state. `schemas.registry` and `rpc.schemas` run queries on it through that
machine.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidSchema, UnknownSchema
from millpond.wire.schemas.framing import reference_key
from millpond_broker.core.coordination import Event
from millpond_broker.core.schemas import events as e
from millpond_broker.core.schemas.canonical_form import common_spelling

USED_MAX: Final = 200
"""The maximum number of schemas that one schema may reference, directly or indirectly."""


class Reference(NamedTuple):
    """A reference to another schema, and the name under which it is used."""

    name: str
    subject: str
    version: int


class Schema(NamedTuple):
    """A schema as it is stored."""

    kind: str
    text: str
    references: tuple[Reference, ...] = ()
    descriptor: str = ""


class Version(NamedTuple):
    """The schema id of one version of a subject, and whether that version is soft-deleted."""

    id: int
    deleted: bool


class Found(NamedTuple):
    """A version of a subject together with its schema, as lookups return it."""

    subject: str
    version: int
    id: int
    deleted: bool
    schema: Schema


class Settings(NamedTuple):
    """The settings of a subject. An empty value means "not set"."""

    compatibility: str = ""
    mode: str = ""


DEFAULTS: Final = Settings("BACKWARD", "READWRITE")


class Basis(NamedTuple):
    """The compatibility level, and the existing versions against which a new version must be checked."""

    compatibility: str
    versions: tuple[Found, ...]


class Fingerprints(NamedTuple):
    """The two hashes of a schema with its references: of its exact text, and of its `common_spelling`. For
    Protobuf, both are of the descriptor.

    Two spellings of a schema may have been registered under two ids. A search tries `exact` first, so that
    each spelling finds its own id.
    """

    exact: bytes
    any_spelling: bytes


def fingerprints_of(schema: Schema) -> Fingerprints:
    """Return the hashes by which a schema is found."""
    references = [str(part) for reference in schema.references for part in reference]
    texts = schema.descriptor or schema.text, schema.descriptor or common_spelling(schema.kind, schema.text)
    return Fingerprints(
        *(
            sha256("\0".join([name, schema.kind, text, *references]).encode(errors="surrogatepass")).digest()
            for name, text in zip(Fingerprints._fields, texts, strict=True)
        )
    )


class Schemas:
    """All subjects, versions, schemas and settings of a cluster. Only `apply` changes them."""

    def __init__(self) -> None:
        self.subjects: dict[str, dict[int, Version]] = {}
        """The versions of each subject, by their numbers."""
        self.settings: dict[str, Settings] = {}
        """By subject. The empty subject has the defaults."""
        self.last_id = 0
        self.skipped_for_epoch = 0
        """The latest `Leadership.loss_epoch` whose lost ids lie below `last_id` (rule C3), or 0."""
        self.size_bytes = 0
        """The size of all schemas together."""
        self._schemas: dict[int, Schema] = {}
        self._ids: dict[bytes, set[int]] = {}
        """By fingerprint, the ids of the schemas that have it."""
        self._keys: dict[int, Fingerprints] = {}
        """The fingerprints of each schema, by its id."""
        self._uses: dict[int, int] = {}
        """By schema id, how many versions have that schema."""

    # --- changes ----------------------------------------------------------------------------------------

    def apply(self, event: Event) -> None:
        """Apply an event to the state."""
        if isinstance(event, e.SchemaAdded):
            self._add_schema(event)
        elif isinstance(event, e.VersionAdded):
            versions = self.subjects.setdefault(event.subject, {})
            before = versions.get(event.version)
            versions[event.version] = Version(event.id, event.deleted)
            self._uses[event.id] += 1
            if before is not None:
                self._drop_schema_use(before.id)
        elif isinstance(event, e.VersionsDeleted):
            self._delete_versions(event)
        elif isinstance(event, e.SettingsChanged):
            settings = Settings(event.compatibility, event.mode)
            self.settings.pop(event.subject, None)
            if settings != Settings():
                self.settings[event.subject] = settings
        else:
            assert isinstance(event, e.IdReached), "there are no others"
            self.skipped_for_epoch = max(self.skipped_for_epoch, event.loss_epoch)
            self.last_id = max(self.last_id, event.id)

    def _add_schema(self, event: e.SchemaAdded) -> None:
        parts = iter(event.references)
        references = tuple(Reference(*each) for each in zip(parts, parts, parts, strict=True))  # type: ignore[arg-type]  # as they were stored
        schema = Schema(event.kind, event.text, references, event.descriptor)
        self._schemas[event.id] = schema
        self._keys[event.id] = fingerprints_of(schema)
        for key in self._keys[event.id]:
            self._ids.setdefault(key, set()).add(event.id)
        self._uses[event.id] = 0
        self.last_id = max(self.last_id, event.id)
        self.size_bytes += _size(schema)

    def _delete_versions(self, event: e.VersionsDeleted) -> None:
        versions = self.subjects[event.subject]
        for number in event.versions:
            if not event.permanent:
                versions[number] = versions[number]._replace(deleted=True)
                continue
            self._drop_schema_use(versions.pop(number).id)
        if not versions:
            del self.subjects[event.subject]

    def _drop_schema_use(self, schema_id: int) -> None:
        """Decrement a schema's reference count, and remove the schema if no version uses it any more."""
        self._uses[schema_id] -= 1
        if not self._uses[schema_id]:
            self._remove_schema(schema_id)

    def _remove_schema(self, schema_id: int) -> None:
        schema = self._schemas.pop(schema_id)
        del self._uses[schema_id]
        for key in self._keys.pop(schema_id):
            self._ids[key].remove(schema_id)
            if not self._ids[key]:
                del self._ids[key]
        self.size_bytes -= _size(schema)

    def snapshot(self) -> Iterator[Event]:
        """Return events that rebuild this state."""
        settings = dict(self.settings)
        schemas = dict(self._schemas)
        subjects = {subject: dict(versions) for subject, versions in self.subjects.items()}
        reached = e.IdReached(self.last_id, self.skipped_for_epoch)
        return _snapshot_events(reached, settings, schemas, subjects)

    # --- questions --------------------------------------------------------------------------------------

    def compatibility(self, subject: str) -> str:
        """Return the compatibility level that applies to the subject's new versions."""
        return self._effective_settings(subject).compatibility

    def mode(self, subject: str) -> str:
        """Return the mode that applies to the subject, which says whether it may be changed."""
        return self._effective_settings(subject).mode

    def _effective_settings(self, subject: str) -> Settings:
        """Return each setting from the subject's own, else from the registry's defaults, else from
        DEFAULTS.
        """
        own = self.settings.get(subject, Settings())
        common = self.settings.get("", Settings())
        return Settings(
            *(mine or all_ or last for mine, all_, last in zip(own, common, DEFAULTS, strict=True))
        )

    def schema(self, schema_id: int) -> Schema:
        """Return the schema with this id. Raises UnknownSchema."""
        if schema_id not in self._schemas:
            raise UnknownSchema(missing="schema", reason=f"there is no schema {schema_id}")
        return self._schemas[schema_id]

    def size_of(self, prefix: str) -> int:
        """Return the total size of the schemas whose subjects begin with `prefix`."""
        ids = {
            version.id
            for subject, versions in self.subjects.items()
            if subject.startswith(prefix)
            for version in versions.values()
        }
        return sum(_size(self._schemas[schema_id]) for schema_id in ids)

    def has(self, schema_id: int) -> bool:
        """Whether there is a schema with this id."""
        return schema_id in self._schemas

    def id_of(self, schema: Schema) -> int | None:
        """Return the id of a schema that is already stored, in any spelling, or None."""
        return next((min(self._ids[key]) for key in fingerprints_of(schema) if key in self._ids), None)

    def versions(self, subject: str, *, deleted: bool = False) -> list[Found]:
        """Return a subject's versions in order, including soft-deleted ones if `deleted`."""
        return [
            Found(subject, number, *version, self._schemas[version.id])
            for number, version in sorted(self.subjects.get(subject, {}).items())
            if deleted or not version.deleted
        ]

    def version(self, subject: str, number: int, *, deleted: bool = False) -> Found:
        """Return a version of a subject, or the latest if `number` is 0. Raises UnknownSchema."""
        known = self.subjects.get(subject, {})
        numbers = [each for each, version in known.items() if deleted or not version.deleted]
        if not numbers:
            raise UnknownSchema(missing="subject", reason=f"there is no subject {subject!r}")
        number = number or max(numbers)
        if number not in numbers:
            reason = f"subject {subject!r} has no version {number}; its latest is {max(numbers)}"
            raise UnknownSchema(missing="version", reason=reason)
        return Found(subject, number, *known[number], self._schemas[known[number].id])

    def latest(self, subject: str) -> int:
        """Return the number of the latest version, or 0 if there is none."""
        found = self.versions(subject)
        return found[-1].version if found else 0

    def find(self, subject: str, schema: Schema, *, deleted: bool = False) -> Found:
        """Return the latest version of a subject with this schema. Raises UnknownSchema."""
        # This raises if there is no such subject.
        self.version(subject, 0, deleted=deleted)
        versions = self.versions(subject, deleted=deleted)
        for key in fingerprints_of(schema):
            for found in reversed(versions):
                if key in self._keys[found.id]:
                    return found
        raise UnknownSchema(missing="schema", reason=f"subject {subject!r} has no such schema")

    def with_id(self, schema_id: int) -> list[Found]:
        """Return the versions of all subjects that have this schema."""
        return [
            Found(subject, number, *version, self._schemas[schema_id])
            for subject, versions in self.subjects.items()
            for number, version in versions.items()
            if version.id == schema_id
        ]

    def using(self, subject: str, numbers: Sequence[int]) -> list[Found]:
        """Return the versions, of any subject, whose schemas reference one of these versions."""
        ids = [
            schema_id
            for schema_id, schema in self._schemas.items()
            if any(each.subject == subject and each.version in numbers for each in schema.references)
        ]
        return [found for schema_id in ids for found in self.with_id(schema_id)]

    def basis(self, subject: str) -> Basis:
        """Return what the next version of a subject must be checked against."""
        level = self.compatibility(subject)
        versions = [] if level == "NONE" else self.versions(subject)
        return Basis(level, tuple(versions if level.endswith("_TRANSITIVE") else versions[-1:]))

    def used_by(self, schema: Schema, *, is_new: bool = False) -> dict[str, Schema]:
        """Return the schemas that `schema` references, directly or not, by `reference_key`.

        Each comes after the schemas that it references itself. A new schema may not reference deleted
        versions. Raises InvalidSchema.
        """
        found: dict[str, Schema] = {}
        # The key of each nested reference, by its name as written. That name may also be meant relative to
        # the outermost schema, so the result has the schema under both.
        moved: dict[str, str] = {}
        # A depth-first search, which visits each reference twice: the second time, `is_ready`, after all that
        # it references. A version references only older ones, so this loop ends.
        waiting = [(reference, False) for reference in reversed(schema.references)]
        while waiting:
            reference, is_ready = waiting.pop()
            name, subject, number = reference
            try:
                used = self.version(subject, number, deleted=not is_new).schema
            except UnknownSchema as error:
                raise InvalidSchema(
                    reason=f"{name!r} refers to a schema that does not exist: {error}"
                ) from None
            if used.kind != schema.kind:
                raise InvalidSchema(reason=f"{name!r} refers to a schema of kind {used.kind}")
            if is_ready:
                found[name] = used
            elif name not in found:
                if len(waiting) + len(found) > 2 * USED_MAX:
                    raise InvalidSchema(reason=f"it uses more than {USED_MAX} other schemas")
                waiting.append((reference, True))
                for each in reversed(used.references):
                    if (key := reference_key(schema.kind, name, each.name)) not in found:
                        waiting.append((each._replace(name=key), False))
                    moved[each.name] = key
            elif found[name] != used:
                raise InvalidSchema(reason=f"{name!r} refers to two different schemas")
        return found | {name: found[key] for name, key in moved.items() if name not in found}


def _size(schema: Schema) -> int:
    return len(schema.text) + len(schema.descriptor)


def schema_added_event(schema_id: int, schema: Schema) -> e.SchemaAdded:
    """Return the event that stores a schema."""
    references = tuple(part for reference in schema.references for part in reference)
    return e.SchemaAdded(schema_id, schema.kind, schema.text, references, schema.descriptor)


def _snapshot_events(
    reached: e.IdReached,
    settings: dict[str, Settings],
    schemas: dict[int, Schema],
    subjects: dict[str, dict[int, Version]],
) -> Iterator[Event]:
    yield reached
    for subject, (compatibility, mode) in settings.items():
        yield e.SettingsChanged(subject, compatibility, mode)
    for schema_id, schema in schemas.items():
        yield schema_added_event(schema_id, schema)
    for subject, versions in subjects.items():
        for number, version in versions.items():
            yield e.VersionAdded(subject, number, *version)
