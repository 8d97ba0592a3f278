"""What is told about requests: names as the caller knows them, and no secrets."""

from __future__ import annotations

from millpond.v1 import access_pb2, admin_pb2, rights_pb2
from millpond_broker.rpc import convert, gate


def test_the_log_has_the_names_in_a_request_and_no_secret() -> None:
    token = access_pb2.CreateTokenRequest(id="0a1b", name="billing", token_hash=b"#" * 32)
    assert list(gate._loggable_fields(token)) == ["id=0a1b", "name=billing"]
    rules = rights_pb2.ChangeRulesRequest(added=[rights_pb2.AccessRule(subject="bob", operation="read")])
    assert list(gate._loggable_fields(rules)) == ["subject=bob", "operation=read"]
    members = rights_pb2.ChangeMembersRequest(party="role:a", added=["b", "c"])
    assert list(gate._loggable_fields(members)) == ["party=role:a", "added=b", "added=c"]
    queue = admin_pb2.AlterQueueRequest(topic="t", group="g", set={"webhook_secret": "whsec_x"})
    assert list(gate._loggable_fields(queue)) == ["topic=t", "group=g"]


def test_errors_lose_only_the_names_of_the_tenant() -> None:
    text = "topic 'b.orders' is in b.my-b.x; raise limits.web.max of a web. Or not"
    assert (
        convert._strip_tenant_prefix(text, "b.")
        == "topic 'orders' is in my-b.x; raise limits.web.max of a web. Or not"
    )
    assert convert._strip_tenant_prefix(text, "") == text
