"""The tables of rights and names have every call, and every field with a name."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator
from importlib import import_module

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor, ServiceDescriptor

from millpond import v1
from millpond.v1 import admin_pb2, groups_pb2, queues_pb2, schedules_pb2
from millpond_broker.core.access.rules import Kind
from millpond_broker.rpc import names
from millpond_broker.rpc.rights import ROWS, field_values, required_rights

OPEN = {"SignInService"}
"""Those that need no rights: who calls is not known yet."""


def services() -> Iterator[ServiceDescriptor]:
    """Those of the port for clients that look at who calls."""
    for found in pkgutil.iter_modules(v1.__path__, "millpond.v1."):
        if not found.ispkg:
            named = import_module(found.name).DESCRIPTOR.services_by_name
            yield from (service for name, service in named.items() if name not in OPEN)


def test_every_method_has_a_row() -> None:
    methods = {f"{service.name}/{method.name}" for service in services() for method in service.methods}
    assert set(ROWS) == methods


@pytest.mark.parametrize("method", ROWS)
def test_a_row_names_fields_that_the_request_has(method: str) -> None:
    name, _, call = method.partition("/")
    (service,) = [each for each in services() if each.name == name]
    row = ROWS[method]
    for need in (*row.needs, *(need for each in row.unless for need in each.needs)):
        descriptor: Descriptor | None = service.methods_by_name[call].input_type
        assert bool(need.field) == (need.kind is not Kind.CLUSTER)
        *parents, last = need.field.split(".")
        for parent in parents:
            assert descriptor is not None
            descriptor = descriptor.fields_by_name[parent].message_type
        if last:
            assert descriptor is not None
            field = descriptor.fields_by_name[last]
            assert field.type == FieldDescriptor.TYPE_STRING or field.name in ("topic_id", "topic_ids")


def messages(descriptor: Descriptor, found: dict[str, Descriptor]) -> None:
    if descriptor.name not in found and not descriptor.GetOptions().map_entry:
        found[descriptor.name] = descriptor
        for field in descriptor.fields:
            if field.message_type is not None:
                messages(field.message_type, found)


def test_every_field_with_a_name_of_a_topic_or_group_is_known() -> None:
    found: dict[str, Descriptor] = {}
    for service in services():
        for method in service.methods:
            messages(method.input_type, found)
            messages(method.output_type, found)
    named = {}
    for name, descriptor in found.items():
        fields = {
            field.name
            for field in descriptor.fields
            if field.type == FieldDescriptor.TYPE_STRING
            and (
                field.name
                in (
                    "topic",
                    "topics",
                    "topic_prefix",
                    "group",
                    "companion_of",
                    "name",
                    "pattern",
                    "transactional_id",
                    "groups",
                )
                or (field.name in ("subject", "subjects") and "Schema" in name)  # others are principals
            )
        }
        if left := fields - OTHERS.get(name, set()):
            named[name] = left
    assert named == {name: set(fields) for name, fields in names.NAMES.items()}


OTHERS = {
    "AccessRule": {"name"},  # those of the cluster
    "CreateTokenRequest": {"name"},
    "DeleteUserRequest": {"name"},
    "SchemaReference": {"name"},  # within the schema that uses it
    "GroupMember": {"pattern"},  # the client has looked up its topics
    "IdentifyResponse": {"name", "groups"},
    "IssuerSettings": {"name"},
    "RemoveIssuerRequest": {"name"},
    "JoinGroup": {"pattern"},
    "Party": {"name"},
    "ScheduledHeader": {"name"},
    "SetUserRequest": {"name"},
    "TestAccessRequest": {"name"},
    "Token": {"name"},
}
"""Names of something else."""


def test_names_get_their_tenant_and_lose_it_again() -> None:
    join = groups_pb2.MemberRequest(join=groups_pb2.JoinGroup(group="g", topics=["a", "__groups"]))
    names.add_prefix(join, "acme.")
    assert (join.join.group, list(join.join.topics)) == ("acme.g", ["acme.a", "__groups"])
    response = admin_pb2.ListQueuesResponse(queues=[admin_pb2.Queue(topic="acme.a", group="acme.acme.g")])
    names.remove_prefix(response, "acme.")
    assert (response.queues[0].topic, response.queues[0].group) == ("a", "acme.g")
    beat = groups_pb2.MemberRequest(heartbeat=groups_pb2.MemberHeartbeat())
    names.add_prefix(beat, "acme.")
    assert beat.WhichOneof("request") == "heartbeat"


def test_needs_are_taken_from_the_request() -> None:
    create = admin_pb2.CreateTopicRequest(name="a.low", companion_of="a")
    (need,) = required_rights(ROWS["AdminService/CreateTopic"], create)
    assert list(field_values(create, need.field)) == ["a"]
    several = schedules_pb2.ScheduleRequest(
        messages=[schedules_pb2.MessageToSchedule(topic_id=topic_id) for topic_id in (b"a", b"b")]
    )
    assert list(field_values(several, "messages.topic_id")) == [b"a", b"b"]
    assert list(field_values(queues_pb2.WorkRequest(credit=1), "worker.group")) == []
