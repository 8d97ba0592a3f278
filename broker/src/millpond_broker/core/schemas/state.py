"""All schemas of a cluster, and what can be asked about them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidSchema, UnknownSchema
from millpond_broker.core.coordination import Event
from millpond_broker.core.schemas import events as e

USED_MAX: Final = 200
"""Schemas that one of them may use, directly or not."""


class Reference(NamedTuple):
    """Another schema that one uses, and the name by which it does."""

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
    """A version of a subject."""

    id: int
    deleted: bool


class Found(NamedTuple):
    """A version of a subject, with its schema."""

    subject: str
    version: int
    id: int
    deleted: bool
    schema: Schema


class Settings(NamedTuple):
    """Empty ones are not set."""

    compatibility: str = ""
    mode: str = ""


DEFAULTS: Final = Settings("BACKWARD", "READWRITE")


class Basis(NamedTuple):
    """What a new version of a subject has to be compatible with."""

    compatibility: str
    versions: tuple[Found, ...]


def key_of(schema: Schema) -> bytes:
    """The same for schemas that are the same. With Protobuf these may differ in spaces and comments."""
    parts = [schema.kind, schema.descriptor or schema.text]
    parts += [str(part) for reference in schema.references for part in reference]
    return sha256("\0".join(parts).encode(errors="surrogatepass")).digest()


class Schemas:
    """See the module. `apply` is the only method that changes it."""

    def __init__(self) -> None:
        self.subjects: dict[str, dict[int, Version]] = {}
        self.settings: dict[str, Settings] = {}
        self.last_id = 0
        self.size_bytes = 0
        """Of all schemas together."""
        self._schemas: dict[int, Schema] = {}
        self._ids: dict[bytes, int] = {}
        self._keys: dict[int, bytes] = {}
        """See `key_of`."""
        self._uses: dict[int, int] = {}
        """How many versions have a schema, by its id."""

    # --- changes ----------------------------------------------------------------------------------------

    def apply(self, event: Event) -> None:
        """Change the state."""
        if isinstance(event, e.SchemaAdded):
            self._add(event)
        elif isinstance(event, e.VersionAdded):
            versions = self.subjects.setdefault(event.subject, {})
            before = versions.get(event.version)
            versions[event.version] = Version(event.id, event.deleted)
            self._uses[event.id] += 1
            if before is not None:
                self._release(before.id)
        elif isinstance(event, e.VersionsDeleted):
            self._delete(event)
        elif isinstance(event, e.SettingsChanged):
            settings = Settings(event.compatibility, event.mode)
            self.settings.pop(event.subject, None)
            if settings != Settings():
                self.settings[event.subject] = settings
        else:
            assert isinstance(event, e.IdReached), "there are no others"
            self.last_id = max(self.last_id, event.id)

    def _add(self, event: e.SchemaAdded) -> None:
        parts = iter(event.references)
        references = tuple(Reference(*each) for each in zip(parts, parts, parts, strict=True))  # type: ignore[arg-type]  # as they were stored
        schema = Schema(event.kind, event.text, references, event.descriptor)
        self._schemas[event.id] = schema
        self._keys[event.id] = key = key_of(schema)
        self._ids.setdefault(key, event.id)
        self._uses[event.id] = 0
        self.last_id = max(self.last_id, event.id)
        self.size_bytes += _size(schema)

    def _delete(self, event: e.VersionsDeleted) -> None:
        versions = self.subjects[event.subject]
        for number in event.versions:
            if not event.permanent:
                versions[number] = versions[number]._replace(deleted=True)
                continue
            self._release(versions.pop(number).id)
        if not versions:
            del self.subjects[event.subject]

    def _release(self, schema_id: int) -> None:
        """A version has this schema no more."""
        self._uses[schema_id] -= 1
        if not self._uses[schema_id]:
            self._forget(schema_id)

    def _forget(self, schema_id: int) -> None:
        schema = self._schemas.pop(schema_id)
        del self._uses[schema_id]
        if self._ids.get(key := self._keys.pop(schema_id)) == schema_id:
            del self._ids[key]
        self.size_bytes -= _size(schema)

    def snapshot(self) -> Iterator[Event]:
        """Events that make this state."""
        settings, schemas = dict(self.settings), dict(self._schemas)
        subjects = {subject: dict(versions) for subject, versions in self.subjects.items()}
        return _snapshot(self.last_id, settings, schemas, subjects)

    # --- questions --------------------------------------------------------------------------------------

    def compatibility(self, subject: str) -> str:
        """How compatible new versions have to be."""
        return self._setting(subject).compatibility

    def mode(self, subject: str) -> str:
        """Whether the subject may be changed."""
        return self._setting(subject).mode

    def _setting(self, subject: str) -> Settings:
        own, common = self.settings.get(subject, Settings()), self.settings.get("", Settings())
        return Settings(
            *(mine or all_ or last for mine, all_, last in zip(own, common, DEFAULTS, strict=True))
        )

    def schema(self, schema_id: int) -> Schema:
        """The schema with this id. Raises UnknownSchema."""
        if schema_id not in self._schemas:
            raise UnknownSchema(missing="schema", reason=f"there is no schema {schema_id}")
        return self._schemas[schema_id]

    def size_of(self, prefix: str) -> int:
        """The bytes of the schemas whose subjects begin with this."""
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
        """The id that a schema has already."""
        return self._ids.get(key_of(schema))

    def versions(self, subject: str, *, deleted: bool = False) -> list[Found]:
        """The versions of a subject, from the first on, with those that were deleted or without."""
        return [
            Found(subject, number, *version, self._schemas[version.id])
            for number, version in sorted(self.subjects.get(subject, {}).items())
            if deleted or not version.deleted
        ]

    def version(self, subject: str, number: int, *, deleted: bool = False) -> Found:
        """A version of a subject; 0 is the latest. Raises UnknownSchema."""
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
        """The number of the latest version; 0 without any."""
        found = self.versions(subject)
        return found[-1].version if found else 0

    def find(self, subject: str, schema: Schema, *, deleted: bool = False) -> Found:
        """The latest version of a subject with this schema. Raises UnknownSchema."""
        self.version(subject, 0, deleted=deleted)
        key = key_of(schema)
        for found in reversed(self.versions(subject, deleted=deleted)):
            if self._keys[found.id] == key:
                return found
        raise UnknownSchema(missing="schema", reason=f"subject {subject!r} has no such schema")

    def with_id(self, schema_id: int) -> list[Found]:
        """The versions of all subjects that have this schema."""
        return [
            Found(subject, number, *version, self._schemas[schema_id])
            for subject, versions in self.subjects.items()
            for number, version in versions.items()
            if version.id == schema_id
        ]

    def using(self, subject: str, numbers: Sequence[int]) -> list[Found]:
        """The versions, of this subject and others, whose schemas name one of these."""
        ids = [
            schema_id
            for schema_id, schema in self._schemas.items()
            if any(each.subject == subject and each.version in numbers for each in schema.references)
        ]
        return [found for schema_id in ids for found in self.with_id(schema_id)]

    def basis(self, subject: str) -> Basis:
        """What the next version of a subject is compared with."""
        level = self.compatibility(subject)
        versions = [] if level == "NONE" else self.versions(subject)
        return Basis(level, tuple(versions if level.endswith("_TRANSITIVE") else versions[-1:]))

    def used_by(self, schema: Schema, *, is_new: bool = False) -> dict[str, Schema]:
        """The schemas that one uses, by name. Each comes after those that it uses itself. A new one may not
        use what was deleted. Raises InvalidSchema.
        """
        found: dict[str, Schema] = {}
        # Versions name older ones only, so that this ends.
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
                waiting += [(each, False) for each in reversed(used.references) if each.name not in found]
            elif found[name] != used:
                raise InvalidSchema(reason=f"{name!r} refers to two different schemas")
        return found


def _size(schema: Schema) -> int:
    return len(schema.text) + len(schema.descriptor)


def added(schema_id: int, schema: Schema) -> e.SchemaAdded:
    """The event that stores a schema."""
    references = tuple(part for reference in schema.references for part in reference)
    return e.SchemaAdded(schema_id, schema.kind, schema.text, references, schema.descriptor)


def _snapshot(
    last_id: int,
    settings: dict[str, Settings],
    schemas: dict[int, Schema],
    subjects: dict[str, dict[int, Version]],
) -> Iterator[Event]:
    yield e.IdReached(last_id)
    for subject, (compatibility, mode) in settings.items():
        yield e.SettingsChanged(subject, compatibility, mode)
    for schema_id, schema in schemas.items():
        yield added(schema_id, schema)
    for subject, versions in subjects.items():
        for number, version in versions.items():
            yield e.VersionAdded(subject, number, *version)
