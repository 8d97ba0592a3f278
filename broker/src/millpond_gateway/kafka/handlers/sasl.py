"""SaslHandshake and SaslAuthenticate: authenticate a client against the cluster's tokens and users.

A client that does not authenticate is anonymous to the brokers. `connection` also calls
`handle_sasl_message` directly, for clients that send their SASL messages without headers.

SCRAM accepts a password in two forms: unchanged, which is how Kafka's clients hash it, and normalized with
SASLprep. It also accepts librdkafka before 2.6.1, which deviates from the standard by repeating its nonce.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

from millpond.errors import InvalidRequest, MillpondError, Unauthenticated
from millpond.gateways import JWT_BYTES_MAX, ScramExchange
from millpond_gateway.kafka.calls import Caller, KafkaCall
from millpond_gateway.kafka.protocol.errors import NONE
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.shared.credential import TOKEN_PREFIX, Credential, credential_of

MESSAGE_BYTES_MAX: Final = JWT_BYTES_MAX + 8192
ANSWER_SECONDS: Final = 5.0
"""How long the cluster may take to say whether it knows a client."""
MARGIN_SECONDS: Final = 5.0
"""A session is announced as this much shorter, since clients sign in again only just before its end."""
FOREIGN_TOKEN: Final = "that is not a token of this cluster"  # noqa: S105 - a reason
SHA_512: Final = "SCRAM-SHA-512"
SET_AGAIN: Final = (
    "; if the password is right, set it again: SCRAM-SHA-512 needs one that was set with a current client"
    " after all brokers were upgraded"
)
"""A hint for every client that fails with SHA-512, whatever the cause, so that the hint does not reveal which
users exist.
"""


class SaslStep(NamedTuple):
    """The answer to one SASL message. The last step of an exchange has the credential."""

    answer: bytes
    credential: Credential | None = None


class SignIn:
    """The state of a SASL exchange: its mechanism, and for SCRAM what is kept between the client's two
    messages.
    """

    def __init__(self, mechanism: str, *, is_bare: bool) -> None:
        """`is_bare`: the client sends its SASL messages without request headers. Clients do that if they are
        older than Kafka 1.0, or want to be understood by brokers that old.
        """
        self.is_bare: Final = is_bare
        self.mechanism: Final = mechanism
        self.take: Final = _MECHANISMS[mechanism]
        self.exchange: ScramExchange | None = None
        self.name = ""


async def sasl_handshake(call: KafkaCall) -> Any:
    """SaslHandshake: agree on a mechanism. From then on, only SASL requests are served until the login
    ends.
    """
    mechanism = call.request.mechanism
    # Refuse a second handshake: each one could keep an exchange with a broker open.
    if call.caller.sign_in is not None:
        call.caller.is_refused = True
        code = ErrorCode.illegal_sasl_state
    elif mechanism in _MECHANISMS:
        call.caller.sign_in = SignIn(mechanism, is_bare=call.version == 0)
        code = NONE
    else:
        code = ErrorCode.unsupported_sasl_mechanism
    return call.types.SaslHandshakeResponse(error_code=code, mechanisms=tuple(_MECHANISMS))


async def sasl_authenticate(call: KafkaCall) -> Any:
    """SaslAuthenticate: handle the next SASL message. After a refusal the connection is closed."""
    make = call.types.SaslAuthenticateResponse
    if call.caller.sign_in is None:
        reason = "the client has not chosen a mechanism to sign in"
        return make(error_code=ErrorCode.illegal_sasl_state, error_message=reason, auth_bytes=b"")
    try:
        answer = await handle_sasl_message(call.caller, call.caller.sign_in, call.request.auth_bytes)
    except MillpondError as error:
        is_final = isinstance(error, Unauthenticated | InvalidRequest)
        # Clients give up after SASL_AUTHENTICATION_FAILED, and try again after the other code.
        code = ErrorCode.sasl_authentication_failed if is_final else ErrorCode.coordinator_not_available
        return make(error_code=code, error_message=str(error), auth_bytes=b"")
    return make(
        error_code=NONE, error_message=None, auth_bytes=answer, session_lifetime=_lifetime_of(call.caller)
    )


def _lifetime_of(caller: Caller) -> timedelta:
    """Return the time within which a client has to sign in again (KIP-368). Zero stands for never."""
    if caller.sign_in is not None or caller.session_ends_at == math.inf:
        return NO_TIME
    left_s = caller.session_ends_at - asyncio.get_running_loop().time()
    left_s -= min(MARGIN_SECONDS, left_s / 2)
    return timedelta(milliseconds=max(1, int(1000 * left_s)))


async def handle_sasl_message(caller: Caller, sign_in: SignIn, data: bytes) -> bytes:
    """Handle one SASL message, and return its answer. Raises MillpondError if the client is refused. Its
    connection must then be closed.
    """
    try:
        if len(data) > MESSAGE_BYTES_MAX:
            raise Unauthenticated(reason=f"a message has more than {MESSAGE_BYTES_MAX} bytes")
        step = await sign_in.take(caller, sign_in, data)
        if step.credential is not None:
            await _begin_session(caller, step.credential)
            caller.sign_in = None
    except MillpondError:
        caller.is_refused = True
        raise
    return step.answer


async def _begin_session(caller: Caller, shown: Credential) -> None:
    """Give a client the rights of a credential, until that expires. Raises MillpondError."""
    accepted = await caller.gateway.jwts.accept(shown.secret)
    if accepted is None:
        if shown.token is not None and not shown.token.startswith(TOKEN_PREFIX):
            raise Unauthenticated(reason=FOREIGN_TOKEN)
        caller.use_credential(shown)
    elif accepted.credential != caller.credential:  # with a renewed JWT, the client keeps all that it has
        caller.use_credential(accepted.credential)
    client = await caller.cluster.client()
    # Ask a broker, since the pooled connection may have been opened before the credential was revoked.
    loop = asyncio.get_running_loop()
    asked_at = loop.time()
    expires_in = (await client.admin.identify(timeout=ANSWER_SECONDS)).expires_in
    if accepted is not None:
        caller.session_ends_at = loop.time() + accepted.left_s
    else:
        caller.session_ends_at = math.inf if expires_in is None else asked_at + expires_in


def _decode_utf8(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise Unauthenticated(reason="the client's message is not UTF-8") from None


async def _plain_step(_: Caller, _sign_in: SignIn, data: bytes) -> SaslStep:
    """Handle the message of SASL PLAIN (RFC 4616): a user name, and a password or token."""
    parts = _decode_utf8(data).split("\0")
    if len(parts) != 3 or parts[0] not in ("", parts[1]):
        raise Unauthenticated(reason="expected a user name and a password")
    return SaslStep(b"", credential_of(parts[1], parts[2]))


async def _bearer_step(_: Caller, _sign_in: SignIn, data: bytes) -> SaslStep:
    """Handle the message of SASL OAUTHBEARER (RFC 7628)."""
    for pair in _decode_utf8(data).split("\x01"):
        key, _equals, value = pair.partition("=")
        kind, _space, token = value.partition(" ")
        if key == "auth" and kind.lower() == "bearer":
            return SaslStep(b"", Credential(token=token))
    raise Unauthenticated(reason=FOREIGN_TOKEN)


async def _scram_step(caller: Caller, sign_in: SignIn, data: bytes) -> SaslStep:
    """Handle one message of SCRAM (RFC 5802). A broker checks the proof, so the gateway never sees
    the password.
    """
    text = _decode_utf8(data)
    if sign_in.exchange is None:
        exchange = sign_in.exchange = caller.cluster.start_scram()
        background = caller.gateway.background
        caller.on_leaving(lambda: background.start(exchange.close(), "kafka-sign-in"))
        sign_in.name = next((part[2:] for part in text.split(",") if part.startswith("n=")), "")
        return SaslStep((await exchange.challenge(text)).encode())
    name = sign_in.name.replace("=2C", ",").replace("=3D", "=")
    try:
        answer, user = await sign_in.exchange.finish(name, text)
    except (Unauthenticated, InvalidRequest) as error:
        hint = SET_AGAIN if sign_in.mechanism == SHA_512 else ""
        raise Unauthenticated(reason=f"user {name!r}: {error.reason}{hint}") from None
    return SaslStep(answer.encode(), Credential(user=user))


_MECHANISMS: Final[Mapping[str, Callable[[Caller, SignIn, bytes], Awaitable[SaslStep]]]] = MappingProxyType(
    {"PLAIN": _plain_step, "SCRAM-SHA-256": _scram_step, SHA_512: _scram_step, "OAUTHBEARER": _bearer_step}
)
