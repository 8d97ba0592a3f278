"""The gRPC handlers of AccessService: tokens, users and issuers. `rpc/server.py` registers the service."""

from __future__ import annotations

from dataclasses import asdict, fields
from typing import Any

import grpc

from millpond.v1 import access_pb2 as pb
from millpond.wire.credentials import ScramKeys, Verifier
from millpond_broker.access import issuers
from millpond_broker.access.context import current
from millpond_broker.access.identity import token_expiry_ms
from millpond_broker.broker import Broker
from millpond_broker.core.access.credentials import IssuerSettings
from millpond_broker.core.access.rules import CLUSTER, Operation
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.gate import gate
from millpond_broker.rpc.logins import LoginChecker


class AccessService:
    """Creates, lists and removes tokens, users and issuers, and tells callers who they are."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Identify": unary(pb.IdentifyRequest, self._identify),
            "CreateToken": unary(pb.CreateTokenRequest, self._create_token),
            "ListTokens": unary(pb.ListTokensRequest, self._list_tokens),
            "RevokeToken": unary(pb.RevokeTokenRequest, self._revoke_token),
            "SetUser": unary(pb.SetUserRequest, self._set_user),
            "ListUsers": unary(pb.ListUsersRequest, self._list_users),
            "DeleteUser": unary(pb.DeleteUserRequest, self._delete_user),
            "SetIssuer": unary(pb.SetIssuerRequest, self._set_issuer),
            "ListIssuers": unary(pb.ListIssuersRequest, self._list_issuers),
            "RemoveIssuer": unary(pb.RemoveIssuerRequest, self._remove_issuer),
            "CheckLogins": unary(pb.CheckLoginsRequest, LoginChecker(self._broker).check),
        }

    async def _identify(self, _request: pb.IdentifyRequest) -> pb.IdentifyResponse:
        caller = current()
        name = caller.principal.name
        kind = caller.principal.kind
        roles = caller.principal.roles
        call_gate = gate()
        rights = None if call_gate is None else call_gate.caller.own_rights()
        # Without a list of rights, the caller may do everything.
        shown_rights = [(Operation.ADMINISTER, CLUSTER)] if rights is None else rights
        expires_ms = token_expiry_ms()
        return pb.IdentifyResponse(
            expires_in_ms=None if expires_ms is None else max(0, expires_ms - self._broker.now_ms()),
            name=name,
            kind=kind,
            roles=roles,
            groups=sorted(caller.principal.groups),
            tenant=caller.tenant,
            secured=self._broker.access.is_required,
            requires_certificate=self._broker.options.requires_certificate,
            rights=[
                pb.OwnRight(operation=operation, resource=str(resource))
                for operation, resource in shown_rights
            ],
        )

    async def _create_token(self, request: pb.CreateTokenRequest) -> pb.AccessChanged:
        lifetime_ms = request.lifetime_ms if request.HasField("lifetime_ms") else None
        version = await self._broker.credentials().create_token(
            request.id, request.name, request.token_hash, lifetime_ms
        )
        return pb.AccessChanged(version=version)

    async def _list_tokens(self, _request: pb.ListTokensRequest) -> pb.ListTokensResponse:
        tokens = self._broker.credentials().access.tokens
        return pb.ListTokensResponse(
            tokens=[
                pb.Token(id=key, name=token.name, created_ms=token.created_ms, expires_ms=token.expires_ms)
                for key, token in tokens.items()
            ],
            version=self._broker.metadata().version,
        )

    async def _revoke_token(self, request: pb.RevokeTokenRequest) -> pb.AccessChanged:
        version = await self._broker.credentials().revoke_token(request.id, request.token_hash)
        return pb.AccessChanged(version=version)

    async def _set_user(self, request: pb.SetUserRequest) -> pb.AccessChanged:
        sent = request.verifier
        verifier = Verifier(sent.salt, sent.iterations, sent.stored_key, sent.server_key)
        others = tuple(ScramKeys(keys.stored_key, keys.server_key) for keys in request.other_keys)
        version = await self._broker.credentials().set_user(
            request.name, verifier, others, exists=request.exists
        )
        return pb.AccessChanged(version=version)

    async def _list_users(self, _request: pb.ListUsersRequest) -> pb.ListUsersResponse:
        names = self._broker.credentials().access.users
        return pb.ListUsersResponse(names=names, version=self._broker.metadata().version)

    async def _delete_user(self, request: pb.DeleteUserRequest) -> pb.AccessChanged:
        return pb.AccessChanged(version=await self._broker.credentials().delete_user(request.name))

    async def _set_issuer(self, request: pb.SetIssuerRequest) -> pb.AccessChanged:
        settings = IssuerSettings(*(getattr(request.settings, each.name) for each in fields(IssuerSettings)))
        version = await issuers.set_issuer(
            self._broker, settings, self._broker.now_ms(), replace=request.replace, check=request.check
        )
        return pb.AccessChanged(version=version)

    async def _list_issuers(self, _request: pb.ListIssuersRequest) -> pb.ListIssuersResponse:
        image = self._broker.metadata()
        response = pb.ListIssuersResponse(version=image.version)
        for issuer in image.access.issuers.values():
            listed = response.issuers.add(settings=asdict(issuer.settings), error=issuer.error)
            if issuer.provider is not None:
                listed.keys = len(issuer.provider.keys)
                listed.fetched_ms = issuer.provider.fetched_ms
        return response

    async def _remove_issuer(self, request: pb.RemoveIssuerRequest) -> pb.AccessChanged:
        return pb.AccessChanged(version=await issuers.remove_issuer(self._broker, request.name))
