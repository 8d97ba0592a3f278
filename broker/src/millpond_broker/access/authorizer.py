"""Authorization: applies the rights in the metadata to the calls of one broker.

This module is used only if `security.required` is set. Decisions are cached for each principal until the
rights change, so that a batch costs one set lookup.

`rpc.gate` asks the `Caller` of each call. `core.access.rules` makes the decisions.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final, Protocol

from millpond.wire import names
from millpond.wire.companions import companion_id
from millpond.wire.errors import BrokerNotReady, Forbidden, InvalidRequest, MillpondError, UnknownTopic
from millpond_broker.access.quotas import Meter, Quotas
from millpond_broker.core.access.changes import PARTY_CHARACTERS_MAX
from millpond_broker.core.access.disclosure import Content, rights_to_see
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.access.rules import (
    CLUSTER,
    NO_RIGHTS,
    Decision,
    Kind,
    Operation,
    Permissions,
    Resource,
    Rights,
    is_tenant,
    prefix_of,
)
from millpond_broker.core.cluster.companions import SUFFIXES
from millpond_broker.core.cluster.internal_topics import is_internal, topic_id_of
from millpond_broker.core.metadata.image import EMPTY, MetadataImage, TopicImage, frozen
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

EncodedImage = tuple[MetadataImage, bytes] | None
"""A metadata image and the encoded first update of a watch. It is cached because hundreds of clients may
connect at once, for example after a fail-over.
"""

CALLERS_MAX: Final = 10_000
"""How many principals have their rights cached. The oldest entry is evicted first."""
DECISIONS_MAX: Final = 20_000
"""How many decisions are cached for each principal."""
REFUSALS_MAX: Final = 10
"""How many distinct refusals of one principal are logged in REFUSAL_SECONDS. Further ones are only counted,
because a caller can invent any number of resource names.
"""
REFUSAL_SECONDS: Final = 60.0
LOGGED_CHARACTERS_MAX: Final = 1000
"""How much of a refused name is kept and logged."""
OWNERS_MAX: Final = 2
"""The longest chain of owners: `x.low.dlq` belongs to `x.low`, which belongs to `x`."""


class _RecentRefusals:
    """The recent refusals of one principal."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.logged: set[tuple[str, str]] = set()
        """The operations and resources whose refusal was logged since `since`."""
        self.left_out = 0
        """How many refusals were not logged since then."""


class RefusalLog:
    """Counts refused operations, and logs a limited number of them for each principal."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: OrderedDict[str, _RecentRefusals] = OrderedDict()
        self.total = 0

    def add(self, name: str, method: str, operation: Operation, resource: Resource, reason: str) -> None:
        """Count a refusal of this principal, and log it unless that was done recently or too often."""
        self.total += 1
        now = self._clock.monotonic()
        key = (operation, str(resource)[:LOGGED_CHARACTERS_MAX])
        left_out = 0
        its = self._known.get(name)
        if its is None or now - its.since >= REFUSAL_SECONDS:
            left_out = 0 if its is None else its.left_out
            its = self._known[name] = _RecentRefusals(now)
            if len(self._known) > CALLERS_MAX:
                self._known.popitem(last=False)
        if key in its.logged or len(its.logged) >= REFUSALS_MAX:
            its.left_out += 1
            return
        its.logged.add(key)
        event(
            _log,
            logging.WARNING,
            "access_refused",
            principal=name,
            method=method,
            operation=operation,
            resource=key[1],
            reason=reason[:LOGGED_CHARACTERS_MAX],
            left_out=left_out,
        )


class Caller:
    """The permissions of one principal, with cached decisions. `AccessControl.caller` makes a new one once
    the rights have changed.
    """

    def __init__(
        self, principal: Principal, rights: Rights, refusals: RefusalLog, *, is_administrator: bool
    ) -> None:
        self.name: Final = principal.name
        self.rights: Final = rights
        permissions = Permissions(rights, principal.name, principal.groups, is_local=principal.is_local)
        self.principal: Final = principal
        self.roles: Final = permissions.roles
        self.tenant: Final = "" if is_administrator else permissions.tenant
        self.conflict = ""
        """Why the principal has no rights whatever the rules say. Usually empty."""
        if len(permissions.tenants) > 1:
            self.conflict = f"{self.name} is in several tenants: {', '.join(permissions.tenants)}"
        self.prefix: Final = prefix_of(self.tenant)
        """The tenant's prefix for names of topics and groups. The principal uses the names without it."""
        self._permissions = None if is_administrator else permissions
        """None for an administrator, who may do everything."""
        self._refusals = refusals
        self._decisions: dict[tuple[Operation, Resource], Decision] = {}
        self._topics: dict[Operation, set[bytes]] = {operation: set() for operation in Operation}
        """The ids of the topics for which each operation is allowed. This is the only check for each batch.
        """
        self.meter: Meter | None = None
        """None if the principal has no quota."""
        self.encoded: EncodedImage = None
        """The cached encoding of the principal's view of the metadata."""
        self._view = EMPTY, EMPTY
        """The latest image passed to `view`, and the filtered result."""
        self._seen: dict[bytes, bool] = {}
        """The cached results of `_may_see`, by topic id."""

    def keeps_rights_of(self, before: Caller) -> bool:
        """Whether the principal still has every right that it had `before`."""
        if self._permissions is None or before._permissions is None:
            return self._permissions is before._permissions
        return self.tenant == before.tenant and self._permissions.rules >= before._permissions.rules

    def decide(self, operation: Operation, resource: Resource) -> Decision:
        """Decide whether the principal may perform the operation on the resource."""
        if self._permissions is None:
            return Decision(allowed=True, reason="security.administrators names it")
        if self.conflict:
            return Decision(allowed=False, reason=self.conflict)
        key = operation, resource
        if (known := self._decisions.get(key)) is not None:
            return known
        found = self._permissions.decide(operation, resource)
        # Refusals and long names are not cached: the caller can invent any number of names.
        if found.allowed and len(resource.name) <= names.NAME_CHARACTERS_MAX + PARTY_CHARACTERS_MAX:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[key] = found
        return found

    def changes_something(self) -> bool:
        """Whether the principal may change anything at all. See `Permissions.changes_something`."""
        return self._permissions is None or self._permissions.changes_something()

    def own_rights(self) -> list[tuple[Operation, Resource]] | None:
        """Return what the principal may do, in the names that it uses. None: everything."""
        return None if self._permissions is None else self._permissions.in_own_names()

    def mqtt_filters(self, operation: Operation) -> list[str]:
        """Return the MQTT topic filters for which rules give the principal an operation."""
        return [] if self._permissions is None else list(self._permissions.mqtt_filters(operation))

    def check(self, operation: Operation, resource: Resource, method: str = "") -> None:
        """Raise Forbidden unless the principal may perform the operation on the resource."""
        decision = self.decide(operation, resource)
        if not decision.allowed:
            if operation is Operation.VIEW:  # the error names `read`: programs expect that, and most need it
                operation = Operation.READ
                decision = self.decide(Operation.READ, resource)
            self._refusals.add(self.name, method, operation, resource, decision.reason)
            raise Forbidden(principal=self.name, operation=operation, resource=str(resource))

    def check_topic(
        self, operation: Operation, topic_id: bytes, image: Callable[[], MetadataImage], method: str = ""
    ) -> None:
        """Like `check`, for a topic given by its id. Also raises UnknownTopic."""
        allowed = self._topics[operation]
        if topic_id in allowed:
            return
        now = image()
        topic = now.topics.get(topic_id)
        if topic is None:
            raise UnknownTopic(topic=topic_id.hex())
        self.check(*permission_for_topic(now, operation, topic), method)
        if len(allowed) >= DECISIONS_MAX:
            allowed.clear()
        allowed.add(topic_id)

    def view(self, image: MetadataImage) -> MetadataImage:
        """Return the metadata without the topics that the principal may not see. All clients of a principal
        share one view.
        """
        if self._permissions is None:
            return image
        known, view = self._view
        if known is not image:
            if known.topics is not image.topics:
                topics = {key: topic for key, topic in image.topics.items() if self._may_see(image, topic)}
                by_name = {topic.name: key for key, topic in topics.items()}
                view = replace(view, topics=frozen(topics), topic_ids=frozen(by_name))
            view = replace(image, topics=view.topics, topic_ids=view.topic_ids)
            self._view = image, view
        return view

    def _may_see(self, image: MetadataImage, topic: TopicImage) -> bool:
        """Whether the principal may see a topic. The result is cached: a topic's name and owner never
        change.
        """
        if (known := self._seen.get(topic.topic_id)) is None:
            if len(self._seen) >= 2 * len(image.topics) + DECISIONS_MAX:
                self._seen.clear()
            known = (
                is_internal(topic.topic_id)
                or self.decide(*permission_for_topic(image, Operation.DESCRIBE, topic)).allowed
            )
            self._seen[topic.topic_id] = known
        return known


class Stream(Protocol):
    """A client's stream, which is ended if its principal loses rights."""

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error, after answering the requests in progress."""


class AccessControl:
    """Caches the permissions of principals, and tracks their open streams. Call `follow` with each new
    metadata image.
    """

    def __init__(
        self, clock: Clock, quotas: Quotas, *, is_required: bool, administrators: Iterable[str] = ()
    ) -> None:
        """`administrators` names the principals that have all permissions, so that someone can always grant
        rights.
        """
        self._quotas = quotas
        self.is_required: Final = is_required
        self._administrators = frozenset(administrators)
        self._refusals = RefusalLog(clock)
        self._rights = NO_RIGHTS
        self._callers: OrderedDict[tuple[str, bool, bool, frozenset[str]], Caller] = OrderedDict()
        """By the principal's name, whether it has authenticated, whether it is local, and its groups. An
        anonymous caller must not get the entry of a principal that is named `anonymous`.
        """
        self._streams: dict[Stream, Caller] = {}

    def caller(self, principal: Principal, rights: Rights) -> Caller:
        """Return the principal's permissions under `rights`, from the cache if possible."""
        if rights is not self._rights:
            self._rights = rights
            self._callers.clear()
        is_known = principal.kind != "anonymous"
        key = principal.name, is_known, principal.is_local, principal.groups
        if (known := self._callers.get(key)) is None:
            is_administrator = is_known and principal.name in self._administrators
            known = Caller(principal, rights, self._refusals, is_administrator=is_administrator)
            known.meter = self._quotas.meter(rights, known.name, known.tenant)
            self._callers[key] = known
            if len(self._callers) > CALLERS_MAX:
                self._callers.popitem(last=False)
        return known

    @contextmanager
    def open(self, stream: Stream, caller: Caller) -> Iterator[None]:
        """Track a stream until the block ends, so that `follow` can end it."""
        self._streams[stream] = caller
        try:
            yield
        finally:
            del self._streams[stream]

    def follow(self, image: MetadataImage) -> None:
        """End the streams of principals that have lost rights. Their clients open new streams, and then learn
        what is refused.
        """
        rights = image.access.rights
        for stream, before in list(self._streams.items()):
            if before.rights is not rights:
                now = self._streams[stream] = self.caller(before.principal, rights)
                if not now.keeps_rights_of(before):
                    stream.fail(BrokerNotReady(reason="the rights of this client have changed"))

    def gauges(self) -> Iterable[Gauge]:
        """Yield the metrics that are computed at each scrape."""
        if self.is_required:
            yield "access_refused_total", {}, self._refusals.total


def check_name_length(name: str, characters_max: int = names.NAME_CHARACTERS_MAX) -> None:
    """Raise InvalidRequest if a name is too long. Call this before using the name."""
    if len(name) > characters_max + PARTY_CHARACTERS_MAX:  # it may have a tenant's prefix
        raise InvalidRequest(reason=f"names may have up to {characters_max} characters")


def permission_for_topic(
    image: MetadataImage, operation: Operation, topic: TopicImage
) -> tuple[Operation, Resource]:
    """Return the permission that an operation on a topic requires. Internal topics hold everybody's data, so
    only administrators may do more than describe them.
    """
    if is_internal(topic.topic_id):
        return (operation if operation is Operation.DESCRIBE else Operation.ADMINISTER), CLUSTER
    return _permission_for(operation, Resource(Kind.TOPIC, topic.name, owners_of(image, topic)))


def _permission_for(operation: Operation, topic: Resource) -> tuple[Operation, Resource]:
    """Return the permission for an operation on a topic. Viewing and reading show records, which takes a
    higher right if the topic holds secrets.
    """
    if operation in (Operation.VIEW, Operation.READ):
        ((needed, _),) = rights_to_see(Content.RECORDS, topic)
        if needed.includes(operation):
            return needed, topic
    return operation, topic


def permission_for_name(image: MetadataImage, operation: Operation, name: str) -> tuple[Operation, Resource]:
    """Like `permission_for_topic`, for a topic given by its name, which may not exist yet. Raises
    InvalidRequest if the name is too long.
    """
    check_name_length(name)
    topic_id = topic_id_of(image, name)
    if topic_id is not None:
        return permission_for_topic(image, operation, image.topics[topic_id])
    # The topic does not exist, so its name alone tells which topics it would belong to.
    owners = [name]
    for _ in range(OWNERS_MAX):
        suffix = next(filter(owners[-1].endswith, SUFFIXES), None)
        if suffix is not None and not is_tenant(image.access.rights, owners[-1].removesuffix(suffix)):
            owners.append(owners[-1].removesuffix(suffix))
    return _permission_for(operation, Resource(Kind.TOPIC, name, tuple(owners[1:])))


def owners_of(image: MetadataImage, topic: TopicImage) -> tuple[str, ...]:
    """Return the names of a companion topic's owner, and of that topic's owner in turn."""
    for suffix in SUFFIXES:
        if topic.name.endswith(suffix):
            owner_id = image.topic_ids.get(topic.name.removesuffix(suffix))
            if owner_id is not None and companion_id(topic.topic_id, owner_id) == topic.topic_id:
                owner = image.topics[owner_id]
                return owner.name, *owners_of(image, owner)
    return ()
