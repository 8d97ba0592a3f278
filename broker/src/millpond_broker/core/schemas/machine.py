"""The state machine of the schema registry, which decides each request (rule H2).

Checking that a schema is valid and compatible with others takes too long to do here. The caller,
`schemas.registry`, checks it beforehand, and names the `Basis` of that check: the compatibility level and the
versions that it has compared. If the basis has changed in the meantime, the request has no effect (rule C1).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from millpond.wire.errors import InvalidRequest, InvalidSchema, MillpondError, SchemaProtected, UnknownSchema
from millpond.wire.schemas.framing import ID_MAX, KINDS, LEVELS, MODES
from millpond_broker.core.coordination import Decision, Event
from millpond_broker.core.leadership import Leadership
from millpond_broker.core.schemas import events as e
from millpond_broker.core.schemas.state import Basis, Found, Schema, Schemas, Settings, schema_added_event

NAME_CHARACTERS_MAX: Final = 500
"""The maximum length of a subject, and of the name of a reference."""
REFERENCES_MAX: Final = 100
TEXT_CHARACTERS_MAX: Final = 1 << 20
"""The maximum length of one schema."""
EVENT_BYTES_MAX: Final = 3 << 20
"""The maximum size of one stored schema, which must fit, with others, in one batch of a snapshot."""
TOTAL_BYTES_MAX: Final = 256 << 20
"""The maximum size of all schemas together, which the broker that has the registry keeps in memory."""
VERSIONS_MAX: Final = 10_000
"""The maximum number of versions of one subject."""
IDS_SKIPPED: Final = 100_000
"""How many ids are skipped after a possible loss, for each leader epoch since the previous skip (rule C3).
That is more than a log can be expected to lose, and few enough for 10,000 epochs.
"""
SKIPPED_ID_MAX: Final = ID_MAX // 2
"""No skip leads past this id, so that skips never use up the ids."""


class Register(NamedTuple):
    """Add a schema to a subject, unless the subject has it. `id` and `version` may be chosen only in mode
    IMPORT.

    The reply is the version, or None if `basis` has changed since the schema was checked.
    """

    subject: str
    schema: Schema
    basis: Basis
    id: int = 0
    version: int = 0


class Delete(NamedTuple):
    """Delete a version, or a whole subject. The reply has the numbers of the versions."""

    subject: str
    version: int | None
    """The version to delete: 0 for the latest, or None for the whole subject."""
    permanent: bool


class Configure(NamedTuple):
    """Change the settings of a subject, or the defaults if `subject` is empty.

    None leaves a setting unchanged, and "" unsets it. The reply has the resulting settings.
    """

    subject: str
    compatibility: str | None
    mode: str | None
    force: bool


class Read(NamedTuple):
    """Query the state. The reply is what `find` returns or raises."""

    find: Callable[[Schemas], object]


class SchemaMachine:
    """The state machine of the schema registry: registers, deletes, configures and looks up schemas."""

    codec = e.CODEC

    def __init__(self, leadership: Callable[[], Leadership] = Leadership) -> None:
        self.state = Schemas()
        self._leadership = leadership

    def apply(self, event: Event) -> None:
        self.state.apply(event)

    def snapshot(self) -> Iterator[Event]:
        return self.state.snapshot()

    def decide(self, request: Any, now_ms: int) -> Decision:
        try:
            if isinstance(request, Read):
                return Decision(reply=request.find(self.state))
            if isinstance(request, Register):
                return self._register(request)
            return self._delete(request) if isinstance(request, Delete) else self._configure(request)
        except MillpondError as error:
            return Decision(reply=error)

    # --- registration -----------------------------------------------------------------------------------

    def _register(self, request: Register) -> Decision:
        subject = request.subject
        schema = request.schema
        state = self.state
        check_subject(subject)
        check_schema(schema)
        mode = state.mode(subject)
        if mode == "READONLY":
            raise SchemaProtected(by="mode", reason=f"subject {subject!r} is read-only")
        if mode == "IMPORT":
            return self._import(request)
        if (found := self._matching_version(request)) is not None:
            return Decision(reply=found)
        if request.id or request.version:
            reason = f"subject {subject!r} is not in mode IMPORT, in which ids and versions are chosen"
            raise SchemaProtected(by="mode", reason=reason)
        if self._is_outdated(request):
            return Decision(reply=None)
        # This raises if a reference is not valid.
        state.used_by(schema, is_new=True)
        return self._decide_new_version(subject, max(state.subjects.get(subject, {0: None})) + 1, schema, 0)

    def _is_outdated(self, request: Register) -> bool:
        """Whether something has changed since the schema was compared with other versions (rule C1)."""
        return self.state.basis(request.subject) != request.basis

    def _matching_version(self, request: Register) -> Found | None:
        """Return the subject's existing version that matches the request, or None."""
        try:
            found = self.state.find(request.subject, request.schema)
        except UnknownSchema:
            return None
        is_other = (request.id or found.id) != found.id or (request.version or found.version) != found.version
        return None if is_other else found

    def _import(self, request: Register) -> Decision:
        """Register a schema under the id that the request gives, without a check of its compatibility."""
        subject = request.subject
        schema = request.schema
        state = self.state
        if not 1 <= request.id <= ID_MAX or not 0 <= request.version <= ID_MAX:
            reason = f"subject {subject!r} is in mode IMPORT, in which each schema comes with its id"
            raise SchemaProtected(by="mode", reason=reason)
        state.used_by(schema)
        version = request.version or max(state.subjects.get(subject, {0: None})) + 1
        known = state.subjects.get(subject, {}).get(version)
        try:
            is_other = state.schema(request.id) != schema
        except UnknownSchema:
            is_other = False
        if is_other or (known is not None and known.id != request.id):
            what = f"id {request.id}" if is_other else f"version {version} of subject {subject!r}"
            raise SchemaProtected(by="mode", reason=f"{what} already has a different schema")
        if known is not None and not known.deleted:
            return Decision(reply=state.version(subject, version))
        return self._decide_new_version(subject, version, schema, request.id)

    def _decide_new_version(self, subject: str, version: int, schema: Schema, chosen: int) -> Decision:
        """Decide to add a version, and its schema if that is new. `chosen` is the id of an import, or 0."""
        state = self.state
        if len(state.subjects.get(subject, ())) >= VERSIONS_MAX:
            raise InvalidSchema(reason=f"subject {subject!r} has {VERSIONS_MAX} versions, the most allowed")
        schema_id = chosen or state.id_of(schema)
        events = list[Event]()
        if schema_id is None or not state.has(schema_id):
            if state.size_bytes + len(schema.text) + len(schema.descriptor) > TOTAL_BYTES_MAX:
                raise InvalidSchema(reason=f"all schemas together may have at most {TOTAL_BYTES_MAX} bytes")
            if schema_id is None:
                schema_id = state.last_id + 1
                if (skip := self._skip_of_lost_ids()) is not None:
                    events.append(skip)
                    schema_id = skip.id + 1
            if schema_id > ID_MAX:
                raise InvalidSchema(reason=f"there is no id left: the last one is {ID_MAX}")
            events.append(schema_added_event(schema_id, schema))
            if (size := len(self.codec.encode(events[-1]))) > EVENT_BYTES_MAX:
                raise InvalidSchema(reason=f"it takes {size} bytes, more than {EVENT_BYTES_MAX}")
        else:
            schema = state.schema(schema_id)  # the stored schema, which may be spelled differently
        events.append(e.VersionAdded(subject, version, schema_id))
        return Decision(events, reply=Found(subject, version, schema_id, deleted=False, schema=schema))

    def _skip_of_lost_ids(self) -> e.IdReached | None:
        """Return the event that skips the ids which the log may have lost, or None if no skip is due
        (rule C3).

        The skip grows with the epoch, so it also passes an earlier skip that was itself lost.
        """
        loss_epoch = self._leadership().loss_epoch
        epochs = loss_epoch - self.state.skipped_for_epoch
        if epochs <= 0:
            return None
        reached = self.state.last_id + epochs * IDS_SKIPPED
        if reached > SKIPPED_ID_MAX:  # as after a takeover, which skips epochs
            reached = self.state.last_id + IDS_SKIPPED
        return e.IdReached(reached, loss_epoch) if reached <= SKIPPED_ID_MAX else None

    # --- deletion ---------------------------------------------------------------------------------------

    def _delete(self, request: Delete) -> Decision:
        subject = request.subject
        state = self.state
        permanent = request.permanent
        if not state.subjects.get(subject):
            raise UnknownSchema(missing="subject", reason=f"there is no subject {subject!r}")
        if state.mode(subject) == "READONLY":
            raise SchemaProtected(by="mode", reason=f"subject {subject!r} is read-only")
        if request.version is None:
            numbers = self._versions_to_delete(subject, permanent=permanent)
        else:
            found = state.version(subject, request.version, deleted=request.version != 0)
            if found.deleted != permanent:
                raise SchemaProtected(
                    by="version_not_deleted" if permanent else "version_deleted",
                    reason=f"version {found.version} of subject {subject!r} "
                    + (
                        "must be deleted before it can be deleted permanently" if permanent else "was deleted"
                    ),
                )
            numbers = (found.version,)
        for user in state.using(subject, numbers):
            if not user.deleted and not (user.subject == subject and user.version in numbers):
                reason = f"version {user.version} of subject {user.subject!r} uses it"
                raise SchemaProtected(by="reference", reason=reason)
        events: list[Event] = [e.VersionsDeleted(subject, numbers, permanent)]
        if request.version is None and subject in state.settings:
            events.append(e.SettingsChanged(subject, "", ""))
        return Decision(events, reply=numbers)

    def _versions_to_delete(self, subject: str, *, permanent: bool) -> tuple[int, ...]:
        """Return the versions that deleting the whole subject affects. Raises SchemaProtected."""
        versions = self.state.subjects[subject]
        live = tuple(sorted(number for number, version in versions.items() if not version.deleted))
        if permanent and live:
            reason = f"subject {subject!r} must be deleted before it can be deleted permanently"
            raise SchemaProtected(by="subject_not_deleted", reason=reason)
        if not permanent and not live:
            raise SchemaProtected(by="subject_deleted", reason=f"subject {subject!r} was deleted")
        return tuple(sorted(versions)) if permanent else live

    # --- settings ---------------------------------------------------------------------------------------

    def _configure(self, request: Configure) -> Decision:
        subject = request.subject
        state = self.state
        if subject:
            check_subject(subject)
        for value, known, what in (
            (request.compatibility, LEVELS, "compatibility"),
            (request.mode, MODES, "mode"),
        ):
            if value and value not in known:
                raise InvalidRequest(reason=f"{what} {value!r} is not one of {', '.join(known)}")
        before = state.settings.get(subject, Settings())
        settings = Settings(
            before.compatibility if request.compatibility is None else request.compatibility,
            before.mode if request.mode is None else request.mode,
        )
        is_import = request.mode == "IMPORT" and state.mode(subject) != "IMPORT"
        if is_import and not request.force and (state.versions(subject) if subject else state.subjects):
            reason = "schemas exist already, and imported ids may clash with theirs; use force to go ahead"
            raise SchemaProtected(by="mode", reason=reason)
        events = [] if settings == before else [e.SettingsChanged(subject, *settings)]
        return Decision(events, reply=settings)


def check_subject(subject: str) -> None:
    """Raise InvalidSchema for a name that no subject can have."""
    if not 0 < len(subject) <= NAME_CHARACTERS_MAX or not subject.isprintable():
        reason = f"the name of a subject must have 1 to {NAME_CHARACTERS_MAX} printable characters"
        raise InvalidSchema(reason=reason)


def check_schema(schema: Schema) -> None:
    """Raise InvalidSchema for a schema that is too large, or of an unknown kind."""
    if schema.kind not in KINDS:
        raise InvalidSchema(reason=f"kind {schema.kind!r} is not one of {', '.join(KINDS)}")
    if not schema.text.strip():
        raise InvalidSchema(reason="it is empty")
    for text in (schema.text, schema.descriptor):
        if len(text) > TEXT_CHARACTERS_MAX:
            raise InvalidSchema(reason=f"it has {len(text)} characters, more than {TEXT_CHARACTERS_MAX}")
    if len(schema.references) > REFERENCES_MAX:
        raise InvalidSchema(reason=f"it names more than {REFERENCES_MAX} other schemas")
    if any(not 0 < len(each.name) <= NAME_CHARACTERS_MAX for each in schema.references):
        raise InvalidSchema(reason=f"the name of a reference must have 1 to {NAME_CHARACTERS_MAX} characters")
