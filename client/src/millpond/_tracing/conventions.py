"""Names and attributes of spans, by OpenTelemetry's semantic conventions for messaging."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond._core.tracing import Attribute


class Operation(NamedTuple):
    """What the conventions call a step: its `messaging.operation.type`, and the kind of its span."""

    type: str
    kind: str


OPERATIONS: Final = {
    "publish": Operation("send", "PRODUCER"),
    "deliver": Operation("receive", "CLIENT"),
    "process": Operation("process", "CONSUMER"),
}
"""The operation of each of our span names. Other spans are steps within a broker, and of the kind
INTERNAL.
"""
LINKED: Final = ("deliver", "process")
"""These spans link to the context in which their message was created. That is also their parent."""
ATTRIBUTES: Final = {
    "topic": "messaging.destination.name",
    "partition": "messaging.destination.partition.id",
    "offset": "messaging.millpond.offset",
    "group": "messaging.consumer.group.name",
    "job_id": "messaging.message.id",
    "client_id": "messaging.client.id",
}
"""Names that OpenTelemetry has for attributes. All others begin with `messaging.millpond.`."""
ERROR_TYPE: Final = "error.type"
OTHER_ERROR: Final = "_OTHER"

_NAMED_ERROR: Final = re.compile(r"([A-Z]\w{0,99})(: |$)", re.ASCII)


def span_name(operation: str, own: Mapping[str, Attribute]) -> str:
    """Return the operation with its topic, or with its task, since all tasks of a queue share a topic."""
    subject = own.get("task") or own.get("topic", "")
    return f"{operation} {subject}".strip()


def attributes_of(operation: str, own: Mapping[str, Attribute]) -> dict[str, Attribute]:
    """Translate the attributes of one of our spans."""
    found: dict[str, Attribute] = {"messaging.system": "millpond", "messaging.operation.name": operation}
    if operation in OPERATIONS:
        found["messaging.operation.type"] = OPERATIONS[operation].type
    # The loop below replaces this id if the span has a `job_id`.
    if own.keys() >= {"topic", "partition", "offset"}:
        found["messaging.message.id"] = f"{own['topic']}-{own['partition']}-{own['offset']}"
    for name, value in own.items():
        found[ATTRIBUTES.get(name, f"messaging.millpond.{name}")] = (
            str(value) if name == "partition" else value
        )
    return found


def error_type(reason: str) -> str:
    """Return the exception class or error code with which a failure's text begins, or OTHER_ERROR. A free
    text must not become the type, because collectors count spans by this attribute.
    """
    named = _NAMED_ERROR.match(reason)
    return OTHER_ERROR if named is None else named[1]
