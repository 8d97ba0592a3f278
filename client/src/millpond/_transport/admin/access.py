"""Calls that read and change who may use the cluster: tokens, users and issuers."""

from __future__ import annotations

from typing import Any, Final

from millpond._core.backoff import Deadline
from millpond._transport.connection.connection import Connection
from millpond.v1 import access_pb2 as pb
from millpond.wire.credentials import ScramKeys, Verifier
from millpond.wire.errors import InvalidRequest

ACCESS: Final = pb.DESCRIPTOR.services_by_name["AccessService"]


async def identify(connection: Connection, deadline: Deadline) -> pb.IdentifyResponse:
    """Ask a broker as which identity it has authenticated this client."""
    found: pb.IdentifyResponse = await connection.call_any(ACCESS, "Identify", pb.IdentifyRequest(), deadline)
    return found


async def _call_read_only(connection: Connection, method: str, request: Any, deadline: Deadline) -> Any:
    """Make a read-only call, and return an answer that is at least as recent as the client's view."""

    def is_current(answer: Any) -> bool:
        return bool(answer.version >= connection.view.version)

    return await connection.call_any(ACCESS, method, request, deadline, accept=is_current)


async def _apply_change(
    connection: Connection, method: str, request: Any, deadline: Deadline, *, ends: bool = False
) -> None:
    """Make a change, and wait until the client's view includes it.

    `ends` marks a removal. If an attempt got no answer and the next one is refused, the first has probably
    removed the thing already, so that counts as success.
    """
    unanswered: list[str] = []
    try:
        response = await connection.call_any(ACCESS, method, request, deadline, unanswered=unanswered)
    except InvalidRequest:
        if not (ends and unanswered):
            raise
        return
    await connection.newer_than(response.version - 1, deadline)


async def create_token(
    connection: Connection,
    token_id: str,
    name: str,
    token_hash: bytes,
    deadline: Deadline,
    *,
    lifetime_ms: int | None,
) -> None:
    """Store a token's id, name and hash in the cluster."""
    request = pb.CreateTokenRequest(id=token_id, name=name, token_hash=token_hash, lifetime_ms=lifetime_ms)
    await _apply_change(connection, "CreateToken", request, deadline)


async def list_tokens(connection: Connection, deadline: Deadline) -> list[pb.Token]:
    """List all tokens by id."""
    return list((await _call_read_only(connection, "ListTokens", pb.ListTokensRequest(), deadline)).tokens)


async def revoke_token(connection: Connection, token_id: str, deadline: Deadline, token_hash: bytes) -> None:
    """Revoke a token by its id, and by its hash unless that is empty."""
    request = pb.RevokeTokenRequest(id=token_id, token_hash=token_hash)
    await _apply_change(connection, "RevokeToken", request, deadline, ends=True)


async def set_user(
    connection: Connection,
    name: str,
    verifier: Verifier,
    other_keys: tuple[ScramKeys, ...],
    deadline: Deadline,
    *,
    exists: bool,
) -> None:
    """Add a user, or change the password of one."""
    kept = pb.ScramVerifier(**verifier._asdict())
    others = [pb.ScramKeys(**keys._asdict()) for keys in other_keys]
    request = pb.SetUserRequest(name=name, verifier=kept, other_keys=others, exists=exists)
    await _apply_change(connection, "SetUser", request, deadline)


async def list_users(connection: Connection, deadline: Deadline) -> list[str]:
    """List the names of all users."""
    return list((await _call_read_only(connection, "ListUsers", pb.ListUsersRequest(), deadline)).names)


async def delete_user(connection: Connection, name: str, deadline: Deadline) -> None:
    """Remove a user."""
    await _apply_change(connection, "DeleteUser", pb.DeleteUserRequest(name=name), deadline, ends=True)


async def set_issuer(
    connection: Connection, settings: dict[str, Any], deadline: Deadline, *, replace: bool, check: bool
) -> None:
    """Add or replace an issuer."""
    request = pb.SetIssuerRequest(settings=settings, replace=replace, check=check)
    await _apply_change(connection, "SetIssuer", request, deadline)


async def list_issuers(connection: Connection, deadline: Deadline) -> list[pb.Issuer]:
    """List all issuers by name."""
    return list((await _call_read_only(connection, "ListIssuers", pb.ListIssuersRequest(), deadline)).issuers)


async def remove_issuer(connection: Connection, name: str, deadline: Deadline) -> None:
    """Remove an issuer."""
    await _apply_change(connection, "RemoveIssuer", pb.RemoveIssuerRequest(name=name), deadline, ends=True)
