"""Asks brokers who the clients of an MQTT gateway are, and what they may do."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond._transport.admin.access import ACCESS
from millpond._transport.connection.authorization import authorization_of
from millpond._transport.connection.connection import Connection
from millpond.v1 import access_pb2 as pb

TICKETS_MAX: Final = 500
"""The most tickets that brokers check at once."""


class Login(NamedTuple):
    """A principal and its rights, as of a `version` of the metadata."""

    version: int = 0
    refusal: str = ""
    """Why the credential is not valid. Empty if it is valid."""
    principal: str = ""
    ticket: str = ""
    """A text with which the login can be checked again later. Empty if nothing could be revoked."""
    expires_ms: int | None = None
    is_unrestricted: bool = False
    """Whether the cluster does not require security."""
    is_foreign: bool = False
    """Whether the principal is outside of the asking client's tenant. Its rights are then left out."""
    publishes: tuple[str, ...] = ()
    """The MQTT topic filters to which it may publish."""
    subscribes: tuple[str, ...] = ()
    """The MQTT topic filters to which it may subscribe."""
    allowed: tuple[str, ...] = ()
    """Its rights for other resources, such as "read mqtt.messages"."""
    views: tuple[str, ...] = ()
    """Further filters to which it may subscribe, unless the subscription is shared or to a queue."""


class CheckedLogins(NamedTuple):
    """The login of the client that asks, and those that it asks about. Logins of a version below
    `changed_version` may be outdated.
    """

    own: Login
    logins: list[Login]
    changed_version: int


async def check_logins(
    connection: Connection, token: str | None, user: tuple[str, str] | None, tickets: Sequence[str]
) -> CheckedLogins:
    """Check a credential, if there is one, and tickets. The answer is not older than the client's view."""
    authorization = authorization_of({}, token, user)
    assert authorization is None or isinstance(authorization, str), "there is no token file"
    answer: pb.CheckLoginsResponse = await connection.call_any(
        ACCESS,
        "CheckLogins",
        pb.CheckLoginsRequest(authorization=authorization, tickets=tickets),
        connection.deadline(None),
        accept=lambda answer: answer.version >= connection.view.version,
    )
    logins = [_to_login(each, answer.version) for each in answer.logins]
    return CheckedLogins(_to_login(answer.own, answer.version), logins, answer.changed_version)


def _to_login(found: pb.Login, version: int) -> Login:
    return Login(
        version=version,
        refusal=found.refusal,
        principal=found.principal,
        ticket=found.ticket,
        expires_ms=found.expires_ms if found.HasField("expires_ms") else None,
        is_unrestricted=found.is_unrestricted,
        is_foreign=found.is_foreign,
        publishes=tuple(found.publishes),
        subscribes=tuple(found.subscribes),
        allowed=tuple(found.allowed),
        views=tuple(found.views),
    )
