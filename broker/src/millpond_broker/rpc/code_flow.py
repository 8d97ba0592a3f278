"""The handlers of SignInService that sign people in to the console, by OpenID Connect's code flow.

The broker redeems the code itself. So no JWT reaches a gateway or a browser, and nobody can turn a JWT of a
few minutes into a session. `rpc/server.py` registers the handlers, which are open to everybody.
"""

from __future__ import annotations

import hmac
import logging
import secrets
from typing import Any, Final

import grpc

from millpond.v1 import sign_in_pb2 as pb
from millpond.wire.credentials import (
    SECRET_BYTES,
    TOKEN_ID_BYTES,
    hash_of,
    make_token,
    token_id_of,
)
from millpond.wire.errors import BrokerNotReady, InvalidRequest, Unauthenticated
from millpond_broker.access import providers
from millpond_broker.broker import Broker
from millpond_broker.core.access.credentials import Issuer
from millpond_broker.core.access.issuers import groups_in_use, lacks_claims, principal_of
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.metadata.commands import AddSession, RevokeToken
from millpond_broker.observe.logs import event
from millpond_broker.rpc.calls import unary

_log: Final = logging.getLogger(__name__)

SESSION_MS: Final = 8 * 3_600_000
REDEEMING_MAX: Final = 16
"""How many codes are redeemed at once. Each takes a thread."""
REQUEST_BYTES_MAX: Final = 16 << 10
GROUPS_NAMED_MAX: Final = 5
CONSOLE: Final = "console"
"""The address in the log line of a rejection. A broker does not know the browser's."""


class CodeFlow:
    """Turns authorization codes into sessions, and ends those."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._redeeming = 0

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "ListProviders": unary(pb.ListProvidersRequest, self._list_providers, REQUEST_BYTES_MAX),
            "RedeemCode": unary(pb.RedeemCodeRequest, self._redeem_code, REQUEST_BYTES_MAX),
            "SignOut": unary(pb.SessionToken, self._sign_out, REQUEST_BYTES_MAX),
        }

    async def _list_providers(self, _request: pb.ListProvidersRequest) -> pb.ListProvidersResponse:
        response = pb.ListProvidersResponse()
        for name, issuer in self._broker.metadata().access.issuers.items():
            listed = response.providers.add(name=name, url=issuer.url, client_id=issuer.settings.audience)
            if issuer.provider is not None:
                listed.authorization_endpoint = issuer.provider.authorization_endpoint
                listed.scopes.extend(issuer.provider.scopes)
        return response

    async def _redeem_code(self, request: pb.RedeemCodeRequest) -> pb.SessionToken:
        issuer = self._broker.metadata().access.issuers.get(request.issuer)
        if issuer is None:
            raise InvalidRequest(reason=f"there is no issuer {request.issuer[:100]!r}")
        if self._redeeming >= REDEEMING_MAX:
            raise BrokerNotReady(reason="too many people are signing in")
        self._redeeming += 1
        try:
            principal = principal_of(issuer.settings, await self._claims(issuer, request))
            self._require_rights(principal, issuer.settings.groups_claim)
        except providers.ProviderFailed as error:
            # Some providers put a request id into each error, which would defeat the log's rate limit.
            self._broker.identity.reject(str(error), CONSOLE, kind=f"provider of {request.issuer}")
        except Unauthenticated as error:
            self._broker.identity.reject(error.reason, CONSOLE)
        finally:
            self._redeeming -= 1
        token_id = secrets.token_hex(TOKEN_ID_BYTES)
        token = make_token(token_id, secrets.token_bytes(SECRET_BYTES))
        now_ms = self._broker.now_ms()
        groups = groups_in_use(principal.groups, self._broker.metadata().access.rights)
        await self._broker.change(
            AddSession(
                issuer.settings, token_id, principal.name, hash_of(token), now_ms, now_ms + SESSION_MS, groups
            )
        )
        event(_log, logging.INFO, "signed_in", principal=principal.name, token=token_id)
        return pb.SessionToken(token=token)

    async def _claims(self, issuer: Issuer, request: pb.RedeemCodeRequest) -> dict[str, object]:
        """Return what the provider says about the person who has got this code."""
        if issuer.provider is None or not issuer.provider.token_endpoint:
            raise InvalidRequest(reason=f"issuer {request.issuer!r} has no sign-in for browsers")
        form = {"code": request.code, "code_verifier": request.verifier, "redirect_uri": request.redirect_uri}
        if not all(form.values()) or not request.nonce:
            raise InvalidRequest(reason="signing in takes a code, a verifier, a redirect URI and a nonce")
        settings = issuer.settings
        id_token, access_token = await providers.redeem(
            settings, issuer.provider.token_endpoint, form, request.client_secret
        )
        claims = (await self._broker.identity.jwts.verify_for(issuer, id_token)).claims
        if claims.get("nonce") != request.nonce:
            raise Unauthenticated(reason="the provider's answer belongs to another sign-in")
        if not (issuer.provider.userinfo_endpoint and lacks_claims(settings, claims)):
            return claims
        # By the standard, the ID token of this flow need not have more than `sub`.
        more = await providers.user_info(settings, issuer.provider.userinfo_endpoint, access_token)
        if more.get("sub") != claims.get("sub"):
            raise Unauthenticated(reason="the provider has described another person")
        return claims | more

    def _require_rights(self, principal: Principal, groups_claim: str) -> None:
        """Refuse a person without any right. At a public provider, strangers could use up the sessions."""
        access = self._broker.access
        caller = access.caller(principal, self._broker.metadata().access.rights)
        if not access.is_required or caller.own_rights() != []:
            return
        no_groups = f"none in the ID token's claim {groups_claim!r}" if groups_claim else "no --groups-claim"
        groups = ", ".join(sorted(principal.groups)[:GROUPS_NAMED_MAX]) or no_groups
        if len(principal.groups) > GROUPS_NAMED_MAX:
            groups += f" and {len(principal.groups) - GROUPS_NAMED_MAX} more"
        reason = f"{principal.name} has no rights here; ask an administrator for a role (groups: {groups})"
        raise Unauthenticated(reason=caller.conflict or reason)

    async def _sign_out(self, request: pb.SessionToken) -> pb.SignedOut:
        token_id = token_id_of(request.token) or ""
        token = self._broker.metadata().access.tokens.get(token_id)
        if token and token.issuer and hmac.compare_digest(token.token_hash, hash_of(request.token)):
            await self._broker.change(RevokeToken(token_id))
            event(_log, logging.INFO, "signed_out", principal=token.name, token=token_id)
        return pb.SignedOut()
