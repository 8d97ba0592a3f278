"""Applies rights to calls: every message of a call passes through that call's `Gate`.

A call without a gate may do everything. In a cluster that does not require security, no call has one.

`rpc/interceptor.py` creates the gate, and puts it in a context variable. `rpc/calls.py` passes each request
to `Gate.admit`, which applies the method's row of `rpc/rights.py`. For all else, the services call the
functions of this module, which also answer for a call without a gate.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any, Final, Protocol, TypeVar

from google.protobuf.message import Message

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import Forbidden, UnknownTopic
from millpond.wire.names import CONSUMER_GROUP_BYTES_MAX
from millpond_broker.access.authorizer import (
    AccessControl,
    Caller,
    Stream,
    check_name_length,
    permission_for_name,
    permission_for_topic,
)
from millpond_broker.access.context import RequestContext, current
from millpond_broker.access.quotas import Meter
from millpond_broker.core.access.disclosure import Content, rights_to_see
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.access.rules import CLUSTER, Kind, Operation, Resource
from millpond_broker.core.cluster.companions import owner_of
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.queues.settings import effective_settings_of, is_dead_letter_topic
from millpond_broker.core.schedules.messages import Message as Scheduled
from millpond_broker.core.schemas.subjects import topic_of
from millpond_broker.observe.logs import event
from millpond_broker.rpc import names
from millpond_broker.rpc.rights import ROWS, RequiredRight, field_values, required_rights

_log: Final = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)

PATTERN_END: Final = "\0"
"""In a group's stored topic pattern, separates the member's pattern from the principal's name."""
NO_TOPIC: Final = "."
"""The topic name that a client sends to get metadata about brokers only. No topic has the name."""
READ_RATE: Final = "read_rate"
WRITE_RATE: Final = "write_rate"
"""The names of the quota limits on reading and on writing records."""
TEXT_CHARACTERS_MAX: Final = 1000
"""The longest description of a request in the log."""


class HasRights(Protocol):
    """The part of a broker that authorization needs: its access control and its metadata."""

    @property
    def access(self) -> AccessControl:
        """The broker's access control."""

    def metadata(self) -> MetadataImage:
        """Return the current metadata. Raises BrokerNotReady."""


class Gate:
    """Authorizes the requests of one gRPC call, and adds and removes its tenant's name prefix."""

    def __init__(self, broker: HasRights, context: RequestContext) -> None:
        """Look up the caller's permissions and the rights that the method needs. Raises BrokerNotReady."""
        self._broker = broker
        self._context = context
        self._row = ROWS[context.method]
        self._caller = broker.access.caller(context.principal, broker.metadata().access.rights)

    @property
    def caller(self) -> Caller:
        """The caller's current permissions, looked up again if the rights have changed."""
        rights = self._broker.metadata().access.rights
        if self._caller.rights is not rights:
            self._caller = self._broker.access.caller(self._context.principal, rights)
        return self._caller

    def admit(self, request: Message) -> None:
        """Raise Forbidden unless the caller may send this request, and QuotaExceeded if it writes with its
        storage quota used up. Add the tenant's prefix to the request's names, and log administrative calls.
        """
        if not self._row.needs and not names.has_names(request):
            return  # most messages: batches, and credit for them
        caller = self.caller
        method = self._context.method
        asked = dict[tuple[Operation, Resource], None]()  # an ordered set
        if caller.prefix:
            names.add_prefix(request, caller.prefix)
        image = self._broker.metadata()
        for need in required_rights(self._row, request):
            asked |= dict.fromkeys(_required_permissions(image, need, request))
        for operation, resource in asked:
            caller.check(operation, resource, method)
            if caller.meter is not None and operation is Operation.WRITE:
                caller.meter.check_stored_bytes(image)
        changed = [str(resource) for operation, resource in asked if operation is Operation.ADMINISTER]
        if changed:
            event(
                _log,
                logging.INFO,
                "administrative_call",
                principal=caller.name,
                client_id=self._context.client_id,
                method=method,
                resource=", ".join(changed)[:TEXT_CHARACTERS_MAX],
                request=", ".join(_loggable_fields(request))[:TEXT_CHARACTERS_MAX],
            )

    def admit_topic(self, topic_id: bytes, operation: Operation | None = None) -> None:
        """Raise Forbidden unless the caller may perform this operation on a topic. The default is the
        operation that the method needs for each topic of a request (`MethodRights.each`).
        """
        caller = self.caller
        operation = operation or self._row.each
        assert operation is not None, "the row of this method has an operation for each topic"
        caller.check_topic(operation, topic_id, self._broker.metadata, self._context.method)
        if caller.meter is not None and operation is Operation.WRITE:
            caller.meter.check_stored_bytes(self._broker.metadata())

    def admit_names(self, name: str, on_topic: Operation, on_group: Operation | None = None) -> None:
        """Raise Forbidden unless the caller has these rights for the topic and the group of this name."""
        caller = self.caller
        method = self._context.method
        image = self._broker.metadata()
        caller.check(*permission_for_name(image, on_topic, name), method)
        if on_group is not None:
            caller.check(on_group, Resource(Kind.GROUP, name), method)

    def may_dead_letter(self, topic_id: bytes, is_needed: bool) -> bool:
        """Whether a worker may dead-letter messages of a topic. A refusal is logged if it `is_needed`."""
        missing = self._missing_for_dead_letters(topic_id)
        if missing is not None and is_needed:
            with suppress(Forbidden):  # `check` is called only because it logs the refusal
                self.caller.check(*missing, self._context.method)
        return missing is None

    def admit_worker(self, topic_id: bytes, group: str) -> None:
        """Raise Forbidden unless the caller may read a topic, and produce the dead letters of its queue."""
        self.admit_topic(topic_id, Operation.READ)
        missing = self._missing_for_dead_letters(topic_id)
        if (
            missing is not None
            and effective_settings_of(self._broker.metadata(), topic_id, group).dead_letter
        ):
            self.caller.check(*missing, self._context.method)

    def _missing_for_dead_letters(self, topic_id: bytes) -> tuple[Operation, Resource] | None:
        """Return the permission that a worker lacks to dead-letter messages of a topic, if any.

        The dead-letter topic that brokers create is part of the queue, and needs none. An unrelated topic
        with that name needs `write`, on itself or on the queue's main topic or dead-letter topic.
        """
        image = self._broker.metadata()
        topic = image.topics.get(topic_id)
        if topic is None or is_dead_letter_topic(image, topic_id):
            return None
        operation, letters = permission_for_name(image, Operation.WRITE, topic.name + DEAD_LETTERS)
        if topic.name in letters.owners:
            return None
        owner = owner_of(image, topic).name
        for name in (owner, owner + DEAD_LETTERS, topic.name + DEAD_LETTERS):
            if self.caller.decide(*permission_for_name(image, Operation.WRITE, name)).allowed:
                return None
        return operation, letters

    def check_scheduled(self, message: Scheduled) -> None:
        """Raise Forbidden unless the caller may cancel or replace a scheduled message, or schedule it for its
        owner. Another principal's message needs `administer` for the topic.
        """
        caller = self.caller
        if message.owner not in ("", caller.name):
            method = self._context.method
            caller.check_topic(Operation.ADMINISTER, message.topic_id, self._broker.metadata, method)

    @property
    def prefix(self) -> str:
        """The name prefix of the caller's tenant, as last seen."""
        return self._caller.prefix

    def check_visible(self, name: str) -> None:
        """Raise Forbidden unless the caller may see a topic, which need not exist."""
        if name.removeprefix(self.prefix) != NO_TOPIC:
            asked = permission_for_name(self._broker.metadata(), Operation.DESCRIBE, name)
            self.caller.check(*asked, self._context.method)

    def sees_topic(self, name: str) -> bool:
        """Whether the caller may see a topic."""
        asked = permission_for_name(self._broker.metadata(), Operation.DESCRIBE, name)
        return self.caller.decide(*asked).allowed

    def sees(self, content: Content, topic: str | None, group: str | None) -> bool:
        """Whether the caller may be shown this content of the queue of `topic` and `group`. For each of the
        two that is None, the right is needed for the cluster instead.
        """
        of_topic = CLUSTER
        if topic is not None:
            _, of_topic = permission_for_name(self._broker.metadata(), Operation.DESCRIBE, topic)
        of_group = CLUSTER if group is None else Resource(Kind.GROUP, group)
        return all(self.caller.decide(*right).allowed for right in rights_to_see(content, of_topic, of_group))

    def shown(self, response: Message) -> None:
        """Remove the tenant's prefix from the names in a response."""
        if self.caller.prefix:
            names.remove_prefix(response, self.caller.prefix)

    def open(self, stream: Stream) -> AbstractContextManager[None]:
        """End the stream if the caller loses rights before the block ends."""
        return self._broker.access.open(stream, self.caller)


def roles_and_tenant(broker: HasRights, principal: Principal) -> tuple[tuple[str, ...], str]:
    """Return the roles and the tenant of a caller; both are empty without security. Raises BrokerNotReady."""
    if not broker.access.is_required:
        return (), ""
    caller = broker.access.caller(principal, broker.metadata().access.rights)
    return caller.roles, caller.tenant


_gate: Final[ContextVar[Gate | None]] = ContextVar("millpond_gate", default=None)


def gate() -> Gate | None:
    """Return the gate of the call that is being served; None if the call may do everything."""
    return _gate.get()


@contextmanager
def use_gate(call_gate: Gate | None) -> Iterator[None]:
    """Make this gate the value of `gate()` until the block ends."""
    if call_gate is None:
        yield
        return
    token = _gate.set(call_gate)
    try:
        yield
    finally:
        _gate.reset(token)


def watched(stream: Stream) -> AbstractContextManager[None]:
    """End the stream if the caller loses rights before the block ends."""
    call_gate = gate()
    return nullcontext() if call_gate is None else call_gate.open(stream)


def visible_metadata(image: MetadataImage) -> MetadataImage:
    """Return the metadata that the caller may see."""
    call_gate = gate()
    return image if call_gate is None else call_gate.caller.view(image)


def check_visible(topics: Iterable[str]) -> None:
    """Raise Forbidden if the caller may not see one of these topics, whether it exists or not."""
    call_gate = gate()
    if call_gate is not None:
        for name in topics:
            call_gate.check_visible(name)


def prefix_of_caller() -> str:
    """Return the tenant prefix to remove from names sent to the caller; usually empty. This never raises, so
    it can be used in reporting errors.
    """
    call_gate = gate()
    return "" if call_gate is None else call_gate.prefix


def shown(response: M) -> M:
    """Remove the tenant's prefix from the names in a response, and return the response."""
    call_gate = gate()
    if call_gate is not None:
        call_gate.shown(response)
    return response


def topics_admitted() -> Callable[[bytes], None] | None:
    """Return a function that raises Forbidden for topics that the caller may not use in this call; None if it
    may use all.
    """
    call_gate = gate()
    return None if call_gate is None else call_gate.admit_topic


def admit_worker(topic_id: bytes, group: str) -> None:
    """Raise Forbidden unless the caller may take messages of a topic for this queue."""
    call_gate = gate()
    if call_gate is not None:
        call_gate.admit_worker(topic_id, group)


def may_dead_letter(topic_id: bytes, is_needed: bool) -> bool:
    """Whether the caller may dead-letter messages of a topic. A refusal is logged if the right
    `is_needed`.
    """
    call_gate = gate()
    return call_gate is None or call_gate.may_dead_letter(topic_id, is_needed)


def meter() -> Meter | None:
    """Return the meter of the caller's quota; None if it has no quota."""
    call_gate = gate()
    return None if call_gate is None else call_gate.caller.meter


def read_wait_seconds() -> float:
    """Return how long to wait before the caller gets more records."""
    quota = meter()
    return 0.0 if quota is None else quota.wait_seconds(READ_RATE)


def has_read(parts: Iterable[Any], size_of: Callable[[Any], int] = lambda part: len(part.batches)) -> None:
    """Charge the batches of these parts to the caller's traffic and read quota."""
    size_bytes = sum(map(size_of, parts))
    traffic = current().traffic
    traffic.bytes_out += size_bytes
    traffic.deliveries += size_bytes > 0
    quota = meter()
    if quota is not None:
        quota.take(READ_RATE, size_bytes)


def reading_paced() -> Callable[[], float] | None:
    """Return the function that tells a stream how long to pause its records; None if no quota can apply."""
    return None if gate() is None else read_wait_seconds


def sees(content: Content, topic: str | None = None, group: str | None = None) -> bool:
    """Whether the caller may be shown this content of a queue. See `Gate.sees`."""
    call_gate = gate()
    return call_gate is None or call_gate.sees(content, topic, group)


def sees_cluster() -> bool:
    """Whether the caller may read the cluster's administrative information."""
    call_gate = gate()
    return call_gate is None or call_gate.caller.decide(Operation.VIEW, CLUSTER).allowed


def is_administrator() -> bool:
    """Whether security is enabled, and the caller may administer the cluster."""
    call_gate = gate()
    return call_gate is not None and call_gate.caller.decide(Operation.ADMINISTER, CLUSTER).allowed


def sees_group(group: str) -> bool:
    """Whether the caller may see this group."""
    call_gate = gate()
    return (
        call_gate is None or call_gate.caller.decide(Operation.DESCRIBE, Resource(Kind.GROUP, group)).allowed
    )


def sees_topic(name: str) -> bool:
    """Whether the caller may see this topic."""
    call_gate = gate()
    return call_gate is None or call_gate.sees_topic(name)


def stored_pattern(pattern: str) -> str:
    """Return a member's topic pattern in the form that call_gate coordinator stores.

    Members with the same pattern share the topics that the newest of them has found. With the principal's
    name in the pattern, those are topics that all of them may read.
    """
    call_gate = gate()
    if call_gate is None or not pattern:
        return pattern
    return f"{pattern}{PATTERN_END}{call_gate.caller.name}"


def _required_permissions(
    image: MetadataImage, need: RequiredRight, request: Message
) -> Iterator[tuple[Operation, Resource]]:
    """Yield what a request must be allowed to do for one of its method's rights: an operation on each
    resource that the right's field names. Raises UnknownTopic for the id of a topic that does not exist.
    """
    if need.kind is Kind.CLUSTER:
        yield need.operation, CLUSTER
        return
    for value in field_values(request, need.field):
        if need.kind is Kind.GROUP:
            check_name_length(str(value), CONSUMER_GROUP_BYTES_MAX)
            yield need.operation, Resource(Kind.GROUP, str(value))
            continue
        if isinstance(value, str):
            name = topic_of(value) if need.field.endswith("subject") else value
            yield permission_for_name(image, need.operation, name)
        elif value in image.topics:
            yield permission_for_topic(image, need.operation, image.topics[value])
        else:
            raise UnknownTopic(topic=value.hex())


def _loggable_fields(message: Any) -> Iterator[str]:
    """Yield the strings in a request as `field=text`, for the log. Secrets and their hashes are bytes or map
    entries, so they are never included.
    """
    for field, value in message.ListFields():
        if field.message_type is None:
            if isinstance(value, str):
                yield f"{field.name}={value}"
            elif field.type == field.TYPE_STRING:  # a repeated field
                yield from (f"{field.name}={text}" for text in value)
        elif field.message_type.GetOptions().map_entry:
            continue
        elif isinstance(value, Message):
            yield from _loggable_fields(value)
        else:
            for item in list(value):
                yield from _loggable_fields(item)
