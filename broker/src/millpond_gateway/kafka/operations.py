"""Authorized operations: what a client may do, in the terms of Kafka's ACLs.

They only inform the client, since brokers check each request themselves. A client that asks must get a set of
operations: kafka-python 2.3 cannot decode the value that means "not asked".
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import IntFlag
from types import MappingProxyType
from typing import Final

from millpond.errors import MillpondError
from millpond_gateway.kafka.calls import Caller, KafkaCall

NOT_ASKED: Final = -(1 << 31)
ASK_SECONDS: Final = 2.0
FRESH_SECONDS: Final = 5.0
"""How long a connection uses the rights that the brokers have told it."""
EVERYTHING: Final = ("administer", "cluster")
FOR_CLUSTER: Final = "include_cluster_authorized_operations"
FOR_TOPICS: Final = "include_topic_authorized_operations"
FOR_GROUPS: Final = "include_authorized_operations"
"""The flags with which requests ask."""


class Acl(IntFlag):
    """Kafka's operations."""

    READ = 1 << 3
    WRITE = 1 << 4
    CREATE = 1 << 5
    DELETE = 1 << 6
    ALTER = 1 << 7
    DESCRIBE = 1 << 8
    CLUSTER_ACTION = 1 << 9
    DESCRIBE_CONFIGS = 1 << 10
    ALTER_CONFIGS = 1 << 11
    IDEMPOTENT_WRITE = 1 << 12


_SEE: Final = Acl.DESCRIBE | Acl.DESCRIBE_CONFIGS
_CHANGE: Final = Acl.CREATE | Acl.ALTER | Acl.ALTER_CONFIGS
_GRANTS: Final[Mapping[tuple[str, str], Acl]] = MappingProxyType(
    {
        ("view", "topic"): _SEE | Acl.READ,
        ("read", "topic"): _SEE | Acl.READ,
        ("write", "topic"): _SEE | Acl.WRITE,
        ("administer", "topic"): _SEE | _CHANGE | Acl.READ | Acl.WRITE | Acl.DELETE,
        ("view", "group"): _SEE,
        ("read", "group"): _SEE | Acl.READ,
        ("administer", "group"): _SEE | Acl.READ | Acl.DELETE | Acl.ALTER_CONFIGS,
        ("view", "cluster"): _SEE,
        ("read", "cluster"): _SEE,
        ("administer", "cluster"): _SEE | _CHANGE | Acl.CLUSTER_ACTION | Acl.IDEMPOTENT_WRITE,
    }
)
"""What a right to a kind of resource allows with that resource."""


def operations_on(resource: str, rights: Sequence[tuple[str, str]]) -> int:
    """Return the operations that rights allow with `topic:NAME`, `group:NAME` or `cluster`."""
    kind = resource.partition(":")[0]
    if EVERYTHING in rights:
        return int(_GRANTS["administer", kind])
    allowed = 0
    for right, pattern in rights:
        if pattern == resource or (pattern.endswith("*") and resource.startswith(pattern[:-1])):
            allowed |= _GRANTS.get((right, kind), 0)
        elif pattern == "cluster":
            allowed |= _SEE
    return int(allowed)


class _KnownRights:
    """A client's rights, as the brokers have last told them. Until then, it has none."""

    def __init__(self, _caller: Caller) -> None:
        self.rights: Sequence[tuple[str, str]] = ()
        self.asked_at = -math.inf


async def learn_rights(call: KafkaCall, flag: str) -> None:
    """Prepare `authorized`, if the request has this flag set. It keeps the known rights if no broker answers,
    so that the request is still served.
    """
    known = call.caller.part(_KnownRights)
    now = asyncio.get_running_loop().time()
    if not getattr(call.request, flag, False) or now < known.asked_at + FRESH_SECONDS:
        return
    with suppress(MillpondError):
        identity = await (await call.caller.cluster.client()).admin.identify(timeout=ASK_SECONDS)
        known.rights = identity.rights
    known.asked_at = now


def authorized(call: KafkaCall, flag: str, resource: str) -> int:
    """Return the value of a field with authorized operations, for which the request asks with `flag`."""
    if not getattr(call.request, flag, False):
        return NOT_ASKED
    return operations_on(resource, call.caller.part(_KnownRights).rights)
