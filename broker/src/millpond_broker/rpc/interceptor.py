"""The entry point of every call: identifies the caller, and creates the call's context and its gate.

A call that is meant for another cluster or broker is refused before its credentials are looked at (rules N1
and N3). `rpc/server.py` wraps every handler here, except those of health checks, reflection and signing in.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import grpc

from millpond.wire.cluster_id import BROKER_ID_KEY, CLUSTER_ID_KEY, OTHER_BROKER_KEY, OTHER_CLUSTER_KEY
from millpond.wire.credentials import without_secrets
from millpond.wire.errors import MillpondError
from millpond.wire.standby import MIRROR_HEADER
from millpond_broker.access.context import RequestContext, use_context
from millpond_broker.access.identity import (
    Credential,
    Identity,
    PresentedCredentials,
)
from millpond_broker.broker import Broker
from millpond_broker.rpc.calls import Context, refuse
from millpond_broker.rpc.gate import Gate, roles_and_tenant, use_gate
from millpond_broker.rpc.roles import within_role

AUTHORIZATION_KEY: Final = "authorization"
CLIENT_ID_KEY: Final = "millpond-client-id"
"""The key of the metadata that contains the client id in every call. With the suffix `-bin` it is UTF-8."""
CLIENT_ID_CHARACTERS_MAX: Final = 200
"""The length to which client ids are shortened in logs and metrics."""
TRACE_PARENT_KEY: Final = "traceparent"
TRACE_PARENT_CHARACTERS: Final = 55
"""The length of a W3C trace context of version 0. Others are ignored."""
COMMON_NAME: Final = "x509_common_name"
"""What gRPC calls the common name of the subject of a certificate that it has verified."""
CERTIFICATE: Final = "x509_pem_cert"
"""What gRPC calls the verified certificate itself."""
_FOR_ANY_BROKER: Final = "MetadataService/Tunnel"
"""The method that any broker serves, whichever broker the call's metadata name."""

Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"


def require_identity(method: str, handler: Handler, broker: Broker) -> Handler:
    """Wrap a handler so that it serves only identified callers. `method` is its name, such as
    `AdminService/AddVoter`.
    """
    if handler.request_streaming:
        kind = "stream_stream"
    elif handler.response_streaming:
        kind = "unary_stream"
    else:
        kind = "unary_unary"
    serve: Callable[[Any, Context], Awaitable[Any]] = getattr(handler, kind)

    async def handle(request: Any, context: Context) -> Any:
        call_metadata: dict[str, str | bytes] = dict(context.invocation_metadata() or ())
        peer = broker.tunnel_ends.origin_of(context.peer())
        try:
            meant_cluster = call_metadata.get(CLUSTER_ID_KEY)
            if meant_cluster:
                await _require_cluster(_text(meant_cluster), broker, context)
            meant_broker = None if method == _FOR_ANY_BROKER else call_metadata.get(BROKER_ID_KEY)
            if meant_broker and meant_broker != str(broker.options.broker_id):
                await context.abort(
                    grpc.StatusCode.UNAVAILABLE, "this is another broker", ((OTHER_BROKER_KEY, "1"),)
                )
            credentials = _presented_credentials(call_metadata, context, peer, broker)
            caller = await broker.identity.caller(credentials)
            roles, tenant = roles_and_tenant(broker, caller.principal)
        except MillpondError as error:
            await refuse(context, error)
        client_id = _text(call_metadata.get(f"{CLIENT_ID_KEY}-bin", call_metadata.get(CLIENT_ID_KEY, "")))
        trace_parent = _text(call_metadata.get(TRACE_PARENT_KEY, ""))
        if len(trace_parent) != TRACE_PARENT_CHARACTERS:
            trace_parent = ""
        principal = caller.principal
        if roles:
            principal = replace(principal, roles=roles)
        _scheme, _, address = unquote(peer).partition(":")
        client_id = without_secrets(client_id)[:CLIENT_ID_CHARACTERS_MAX]
        with ExitStack() as stack:
            request_context = RequestContext(
                principal=principal,
                client_id=client_id,
                address=address,
                tenant=tenant,
                trace_parent=trace_parent,
                method=method,
                traffic=stack.enter_context(broker.metrics.client_load.call(client_id, principal.name)),
            )
            if isinstance(request, bytes):
                request_context.traffic.bytes_in += len(request)
            stack.enter_context(use_context(request_context))
            stack.enter_context(use_gate(_new_gate(broker, request_context)))
            mirror = call_metadata.get(MIRROR_HEADER)
            try:
                stack.enter_context(within_role(broker, method, None if mirror is None else _text(mirror)))
            except MillpondError as error:
                await refuse(context, error)
            if caller.credential is None:
                return await serve(request, context)
            return await _while_credential_is_valid(
                broker.identity, caller.credential, serve, request, context
            )

    wrapped: Handler = getattr(grpc, f"{kind}_rpc_method_handler")(handle)
    return wrapped


def _new_gate(broker: Broker, request_context: RequestContext) -> Gate | None:
    if not broker.access.is_required:
        return None
    return Gate(broker, request_context)


async def _require_cluster(meant: str, broker: Broker, context: Context) -> None:
    """Refuse a call that is meant for another cluster (rule N1). Raises BrokerNotReady.

    This comes before the check of the credentials. They are meant for the other cluster, and a client gives
    up if they are refused.
    """
    if meant != (broker.metadata().cluster_id or b"").hex():
        await context.abort(
            grpc.StatusCode.UNAVAILABLE, "this broker belongs to another cluster", ((OTHER_CLUSTER_KEY, "1"),)
        )


async def _while_credential_is_valid(
    identity: Identity,
    credential: Credential,
    serve: Callable[[Any, Context], Awaitable[Any]],
    request: Any,
    context: Context,
) -> Any:
    """Serve the call, and end it if its credential becomes invalid."""
    clock = asyncio.get_running_loop().time
    # A time-out without a deadline, which the watch makes expire in order to cancel the call.
    limit = asyncio.timeout(None)
    try:
        async with limit:
            with identity.watch_call(credential, lambda: limit.reschedule(clock())):
                return await serve(request, context)
    except TimeoutError:
        if limit.expired():
            await refuse(context, identity.error_for(credential))
        raise


def _presented_credentials(
    call_metadata: dict[str, str | bytes], context: Context, peer: str, broker: Broker
) -> PresentedCredentials:
    """Return the credentials of a call. A client certificate is also noted, so that the broker can warn
    before it expires.
    """
    verified = context.auth_context()
    names = verified.get(COMMON_NAME)
    common_name = next(iter(names)).decode(errors="replace") if names else ""
    for pem in verified.get(CERTIFICATE, ()):
        broker.client_certificates.note(common_name, pem)
    return PresentedCredentials(_text(call_metadata.get(AUTHORIZATION_KEY, "")), common_name, peer)


def _text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value
