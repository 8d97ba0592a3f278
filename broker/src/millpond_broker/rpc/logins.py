"""The gRPC handler of AccessService.CheckLogins: tells MQTT gateways who their clients are, and what they may
do. A gateway then serves all of them on its own connection.

A gateway presents a client's credential once, and gets a *ticket* with which it can have the login checked
again later. `rpc/access.py` registers the handler.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Final

from millpond.v1 import access_pb2 as pb
from millpond.wire.errors import InvalidRequest, Unauthenticated
from millpond.wire.mqtt_rights import MESSAGES, SESSIONS, TOPICS
from millpond_broker.access.context import current
from millpond_broker.access.identity import Caller, PresentedCredentials, ticket_of
from millpond_broker.broker import Broker
from millpond_broker.core.access.rules import GRANTED, Kind, Operation, Resource
from millpond_broker.rpc.gate import gate

TICKETS_MAX: Final = 500
"""The most tickets of one request, which blocks the event loop for some tens of milliseconds."""
# The rights on the gateway's own topics that are reported: for the caller, and for the logins it asks about.
_TESTED_FOR_CALLER: Final = tuple(product(GRANTED, TOPICS))
_TESTED_FOR_OTHERS: Final = (
    (Operation.VIEW, MESSAGES),
    (Operation.READ, MESSAGES),
    (Operation.WRITE, MESSAGES),
    (Operation.ADMINISTER, SESSIONS),
)


class LoginChecker:
    """Answers CheckLogins."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._access: object = None
        """The credentials and rights in the image of the last call. Only their identity is compared."""
        self._changed_version = 0
        """The metadata version in which `_access` was first seen here. It may have changed earlier."""

    async def check(self, request: pb.CheckLoginsRequest) -> pb.CheckLoginsResponse:
        """Describe the caller, and the logins that it asks about."""
        if request.authorization or request.tickets:
            self._check_request(request)
        # The version is taken before a password is checked. A credential that is revoked during that check
        # then counts as changed after this answer.
        image = self._broker.metadata()
        logins = list[pb.Login]()
        if image.access is not self._access:
            self._access = image.access
            self._changed_version = image.version
        changed_version = self._changed_version
        identity = self._broker.identity
        if request.authorization:
            try:
                shown = PresentedCredentials(request.authorization, address=current().address)
                logins.append(self._describe(await identity.caller(shown), _TESTED_FOR_OTHERS))
            except Unauthenticated as error:
                logins.append(pb.Login(refusal=error.reason))
        for login_caller in map(identity.caller_of_ticket, request.tickets):
            if login_caller is None:
                logins.append(pb.Login(refusal="the credential was revoked or changed, or has expired"))
            else:
                logins.append(self._describe(login_caller, _TESTED_FOR_OTHERS))
        own = self._describe(Caller(current().principal), _TESTED_FOR_CALLER)
        return pb.CheckLoginsResponse(
            own=own, logins=logins, version=image.version, changed_version=changed_version
        )

    def _check_request(self, request: pb.CheckLoginsRequest) -> None:
        """Raise unless the caller may ask about the logins of others, and the request is valid."""
        call_gate = gate()
        if call_gate is not None:
            sessions = Resource(Kind.TOPIC, call_gate.prefix + SESSIONS)
            call_gate.caller.check(Operation.WRITE, sessions, current().method)
        if len(request.tickets) > TICKETS_MAX:
            raise InvalidRequest(reason=f"up to {TICKETS_MAX} tickets can be checked at once")

    def _describe(self, identified: Caller, tested: Iterable[tuple[Operation, str]]) -> pb.Login:
        """Describe a login: its ticket, its MQTT rights, and which of the `tested` rights it has."""
        login = pb.Login(principal=identified.principal.name)
        call_gate = gate()
        credential = identified.credential
        if credential is not None:
            login.ticket = ticket_of(credential)
            if credential.expires_ms is not None:
                login.expires_ms = credential.expires_ms
        if call_gate is None:
            login.is_unrestricted = True
            return login
        caller = self._broker.access.caller(identified.principal, self._broker.metadata().access.rights)
        if caller.tenant != call_gate.caller.tenant:
            login.is_foreign = True
            return login
        login.publishes.extend(caller.mqtt_filters(Operation.WRITE))
        login.subscribes.extend(caller.mqtt_filters(Operation.READ))
        login.views.extend(
            topic_filter
            for topic_filter in caller.mqtt_filters(Operation.VIEW)
            if topic_filter not in login.subscribes
        )
        login.allowed.extend(
            f"{operation} {topic}"
            for operation, topic in tested
            if caller.decide(operation, Resource(Kind.TOPIC, caller.prefix + topic)).allowed
        )
        return login
