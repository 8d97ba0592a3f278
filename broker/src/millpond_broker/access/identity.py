"""Identifies the caller of each call, and ends calls whose caller is no longer accepted.

Callers present a token, a JWT, a password or a certificate. A token costs one hash per call or stream. A
password costs a few milliseconds in a thread, and only the first time. A caller that guesses is slowed down,
and cannot fill up memory or the log.

`rpc.interceptor` asks `Identity.caller` for each call. `rpc.sign_in` and `rpc.logins` serve the gateways.

Password checks are limited by the client's address, also through a tunnel. But if a proxy or NAT stands
between two brokers, a tunnel looks like any client of that proxy: it shares the proxy's limit, and a second
tunnel inside it is not refused.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import logging
import math
import secrets
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from ipaddress import IPv6Address
from typing import Final, NamedTuple, NoReturn
from urllib.parse import unquote

from millpond.wire.credentials import (
    ITERATIONS,
    SALT_BYTES,
    TOKEN_PREFIX,
    Verifier,
    hash_of,
    is_jwt,
    spare_id_of,
    token_id_of,
    verifier_of,
)
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError, Unauthenticated
from millpond_broker.access.jwts import HasMetadata, Jwt, Jwts
from millpond_broker.core.access.credentials import Token, User
from millpond_broker.core.access.principal import ANONYMOUS, Principal
from millpond_broker.core.access.scram import Exchange, client_first, is_key_of, unknown
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

POLL_SECONDS: Final = 0.5
"""How often the credentials of open calls are checked again."""
GRACE_SECONDS: Final = 1.0
"""How long a stream may take to answer the requests in progress once its credential is invalid."""
BEHIND_SECONDS: Final = 1.0
"""How long a call with an unknown token waits: the token may be newer than this broker's metadata."""
BEHIND_POLL_SECONDS: Final = 0.1
WAITING_MAX: Final = 64
"""How many calls may wait at once for an unknown token to reach this broker."""
CHECKS_OF_USER_MAX: Final = 8
"""How many calls of one user from one address (see `address_key`) may wait for their password to be checked.
"""
CHECKS_OF_ADDRESS_MAX: Final = 64
"""The maximum number of waiting password checks from one address, so that a caller who guesses passwords
locks out no other address.
"""
CHECKS_MAX: Final = 1000
"""The maximum number of waiting password checks from all addresses together."""
WRONG_PASSWORD_SECONDS: Final = 0.5
"""The pause after a wrong password. With it, guessing from one address takes less than a tenth of a
processor."""
REASONS_MAX: Final = 256
"""How many kinds of refusals, by reason and token id, are remembered. Each kind is logged once in
LOG_SECONDS.
"""
PASSWORDS_MAX: Final = 1000
"""How many verified passwords are cached, so that they are not checked again."""
LOG_SECONDS: Final = 60.0
"""Refusals with the same reason are logged once in this interval, with their count."""

_DECOY_USER: Final = User(Verifier(bytes(SALT_BYTES), ITERATIONS, b"", b""))
"""A user for whom no password is right. Unknown names are checked against it, so that timing does not reveal
which names exist.
"""


Read = Callable[[], Awaitable[str]]
"""Receives the client's next SCRAM message."""
Answer = Callable[[str, bytes], Awaitable[None]]
"""Sends a SCRAM message to the client, with the client key if the exchange has succeeded."""


class PresentedCredentials(NamedTuple):
    """The credentials that a caller presents, and its address."""

    authorization: str = ""
    """As in HTTP: `Bearer` and a token, or `Basic` and a name with a password; `Scram` and a name with the
    key that `sign_in` has given for a password."""
    common_name: str = ""
    """The common name in the subject of the caller's verified certificate."""
    address: str = ""


class Credential(NamedTuple):
    """The caller's JWT, or its token or user in the metadata. The caller is accepted as long as that entry is
    unchanged.
    """

    key: str
    """The id of the token, or the name of the user or of the JWT's issuer."""
    value: Token | User | Jwt

    @property
    def expires_ms(self) -> int | None:
        """When the credential expires, if it does."""
        return None if isinstance(self.value, User) else self.value.expires_ms


class Caller(NamedTuple):
    """An identified caller. Without a `credential`, there is nothing that could be revoked."""

    principal: Principal
    credential: Credential | None = None


class OpenCall:
    """A call in progress whose credential may expire or be revoked. `fail` ends a stream after answering the
    requests in progress; `end` ends any call at once.
    """

    def __init__(self, credential: Credential, end: Callable[[], None]) -> None:
        self.credential: Final = credential
        self.end: Final = end
        self.fail: Callable[[MillpondError], None] | None = None
        self.ends_at: float | None = None
        """When `end` is due. None while the credential is valid, and infinite once `end` was called."""


open_call: Final[ContextVar[OpenCall | None]] = ContextVar("millpond_open_call", default=None)
"""The call that is being served, if its caller has a credential that may expire or be revoked."""


def token_expiry_ms() -> int | None:
    """Return when the token of the call that is being served expires, if it has one that does."""
    call = open_call.get()
    return None if call is None else call.credential.expires_ms


class Identity:
    """Authenticates callers, and ends calls whose credential has become invalid. Used only on the event
    loop's thread.
    """

    def __init__(self, broker: HasMetadata, clock: Clock, *, is_required: bool) -> None:
        self._broker = broker
        self._clock = clock
        self._is_required = is_required
        self.jwts: Final = Jwts(broker, clock)
        self._token_waiters = 0
        """How many calls wait for their token to become known."""
        self._pending_checks: Counter[tuple[str, str]] = Counter()
        """How many calls wait for a password check. The key is (address, name) for one user, (address, "")
        for one address, and ("", "") for the total.
        """
        self._checking = asyncio.Lock()
        self._verified_passwords: OrderedDict[bytes, User] = OrderedDict()
        """By the keyed hash of a name and password: the user for whom they were right, most recently used
        last.
        """
        self._key = secrets.token_bytes(32)
        """Passwords are remembered by a hash with this key, which never leaves the process."""
        self._open_calls: dict[OpenCall, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self.refused = 0
        """How many calls were refused."""
        self._logged_refusals: dict[tuple[str, str], tuple[float, int]] = {}
        """By reason and token id: when the refusal was last logged, and how often it has occurred since."""

    async def caller(self, shown: PresentedCredentials) -> Caller:
        """Identify the caller. Raises Unauthenticated, and BrokerNotReady if that is not possible yet.

        If no credentials are required, callers may send an authorization that is meant for another service,
        such as a proxy.
        """
        scheme, _, rest = shown.authorization.partition(" ")
        found: Caller | None = None
        if scheme.lower() == "bearer" and rest.strip().startswith(TOKEN_PREFIX):
            found = await self._caller_of_token(rest.strip(), shown.address)
        elif scheme.lower() == "bearer":
            found = await self._caller_of_jwt(rest.strip(), shown.address)
        elif scheme.lower() == "basic":
            found = await self._caller_of_password(rest.strip(), shown)
        elif scheme.lower() == "scram":
            found = self._caller_of_key(rest.strip(), shown.address)
        if found is not None:
            return found
        if shown.common_name:
            return Caller(Principal(shown.common_name, "certificate"))
        if not self._is_required:
            return Caller(ANONYMOUS)
        if is_jwt(rest.strip()):
            self.reject("the token's issuer (claim 'iss') is not in `millpond issuer list`", shown.address)
        if shown.authorization:
            self.reject("the authorization is neither a token nor a name with a password", shown.address)
        # No warning: this is how each gateway learns at its start that the cluster requires credentials.
        missing = "this cluster requires a token, a password or a certificate"
        return self.reject(missing, shown.address, level=logging.INFO)

    def reject(
        self, reason: str, address: str, token_id: str = "", *, kind: str = "", level: int = logging.WARNING
    ) -> NoReturn:
        """Raise Unauthenticated, and log the refusal unless one of its kind was logged in the last
        LOG_SECONDS. The `kind` defaults to the reason.
        """
        self.refused += 1
        key = kind or reason, token_id
        now = self._clock.monotonic()
        told_at, left_out = self._logged_refusals.pop(key, (-LOG_SECONDS, 0))
        if now - told_at < LOG_SECONDS:
            self._logged_refusals[key] = told_at, left_out + 1
        else:
            self._logged_refusals[key] = now, 0
            facts = {"reason": reason, "address": address, "left_out": left_out}
            event(_log, level, "caller_refused", **facts, **({"token": token_id} if token_id else {}))
        if len(self._logged_refusals) > REASONS_MAX:
            del self._logged_refusals[next(iter(self._logged_refusals))]
        raise Unauthenticated(reason=reason)

    # --- tokens ---------------------------------------------------------------------------------------

    async def _caller_of_token(self, text: str, address: str) -> Caller:
        token_id = token_id_of(text)
        if token_id is None:
            self.reject("the token is incomplete or malformed", address)
        tokens = self._broker.metadata().access.tokens
        token_hash = hash_of(text)
        if (spare_id := spare_id_of(token_hash)) in tokens:
            token_id = spare_id
        if token_id not in tokens:
            tokens = await self._wait_for_token(token_id)
        token = tokens.get(token_id)
        if token is None or not hmac.compare_digest(token.token_hash, token_hash):
            self.reject("the token is unknown or was revoked", address)
        if self._has_expired(token):
            self.reject("the token has expired", address, token_id)
        return Caller(_principal_of(token), Credential(token_id, token))

    async def _caller_of_jwt(self, text: str, address: str) -> Caller | None:
        """Return the caller that a JWT identifies; None if the token is meant for another service."""
        try:
            token = await self.jwts.verify(text)
        except Unauthenticated as error:
            self.reject(error.reason, address)
        return None if token is None else _caller_with(token)

    async def _wait_for_token(self, token_id: str) -> Mapping[str, Token]:
        """Wait briefly for a token that may not have reached this broker yet, and return the known tokens."""
        if self._token_waiters >= WAITING_MAX:
            raise BrokerNotReady(reason="too many unknown tokens are being looked up")
        self._token_waiters += 1
        try:
            for _ in range(round(BEHIND_SECONDS / BEHIND_POLL_SECONDS)):
                await asyncio.sleep(BEHIND_POLL_SECONDS)
                if token_id in self._broker.metadata().access.tokens:
                    break
        finally:
            self._token_waiters -= 1
        return self._broker.metadata().access.tokens

    def _has_expired(self, token: Token) -> bool:
        return token.expires_ms is not None and token.expires_ms <= self._clock.now_ms()

    # --- passwords ------------------------------------------------------------------------------------

    async def _caller_of_password(self, text: str, shown: PresentedCredentials) -> Caller | None:
        """Return the user with this name and password; None if they are meant for another service."""
        try:
            name, _, password = base64.b64decode(text, validate=True).decode().partition(":")
        except ValueError:  # neither base64 nor UTF-8
            return None
        user = self._broker.metadata().access.users.get(name)
        # With security required, an unknown name goes on to be checked against the decoy, unless the caller
        # has a certificate.
        if user is None and (shown.common_name or not (name and self._is_required)):
            return None
        proof = hashlib.blake2b(text.encode(), key=self._key, digest_size=32).digest()
        if (
            not await self._verify_password(user or _DECOY_USER, (name, password), proof, shown.address)
            or user is None
        ):
            self.reject("the name or the password is wrong", shown.address)
        self._verified_passwords.move_to_end(proof)
        if len(self._verified_passwords) > PASSWORDS_MAX:
            self._verified_passwords.popitem(last=False)
        return Caller(Principal(name, "password"), Credential(name, user))

    def _caller_of_key(self, text: str, address: str) -> Caller:
        """Authenticate a user by the SCRAM client key that `sign_in` has returned."""
        try:
            name, _, key = base64.b64decode(text, validate=True).decode().rpartition(":")
            client_key = bytes.fromhex(key)
        except ValueError:
            self.reject("expected a user name and a key", address)
        user = self._broker.metadata().access.users.get(name)
        if user is None or not is_key_of(user, client_key):
            self.reject("the user is unknown, or the password has been changed", address)
        return Caller(Principal(name, "password"), Credential(name, user))

    async def sign_in(self, address: str, read: Read, answer: Answer) -> None:
        """Let a client prove its password with SCRAM. Raises Unauthenticated and InvalidRequest.

        `read` receives a message, and `answer` sends one. The last answer carries the client key, which is
        derived from the password.
        """
        first = client_first(await read())
        user = self._broker.metadata().access.users.get(first.name)
        exchange = Exchange(first, user or unknown(first.name, self._key), secrets.token_urlsafe(18))
        await answer(exchange.challenge, b"")
        text = await read()
        its = (address_key(address), first.name)
        if self._pending_checks[its] >= CHECKS_OF_USER_MAX:
            raise BrokerNotReady(reason="too many passwords are being checked")
        try:
            proven = exchange.finish(text)
        except Unauthenticated as error:
            # A wrong guess counts as a pending check during its pause, which limits the guesses in parallel.
            self._pending_checks[its] += 1
            try:
                await asyncio.sleep(WRONG_PASSWORD_SECONDS)
            finally:
                self._pending_checks[its] -= 1
                self._pending_checks = +self._pending_checks
            self.reject(error.reason, address)
        await answer(proven.message, proven.client_key)

    async def _verify_password(
        self, user: User, credentials: tuple[str, str], proof: bytes, address: str
    ) -> bool:
        """Whether a password is right. Checks run one at a time. Raises BrokerNotReady if too many are
        waiting.

        `credentials` are the name and the password, and `proof` is their key in `_verified_passwords`.
        """
        if self._verified_passwords.get(proof) is user:
            return True
        name, password = credentials
        place = address_key(address)
        its = (
            ((place, name), CHECKS_OF_USER_MAX),
            ((place, ""), CHECKS_OF_ADDRESS_MAX),
            (("", ""), CHECKS_MAX),
        )
        if any(self._pending_checks[key] >= limit for key, limit in its):
            raise BrokerNotReady(reason="too many passwords are being checked")
        self._pending_checks.update(key for key, _ in its)
        try:
            async with self._checking:
                if self._verified_passwords.get(proof) is user:  # another call of the same client was first
                    return True
                salt, iterations, *_ = user.verifier
                try:
                    found = await asyncio.to_thread(verifier_of, password, salt, iterations)
                except InvalidRequest:  # nobody can have such a password
                    found = None
            if found is not None and hmac.compare_digest(found.stored_key, user.verifier.stored_key):
                self._verified_passwords[proof] = user
                return True
            await asyncio.sleep(WRONG_PASSWORD_SECONDS)
            return False
        finally:
            self._pending_checks.subtract(key for key, _ in its)
            self._pending_checks = +self._pending_checks  # drops the counts that are 0

    # --- logins that gateways hold --------------------------------------------------------------------

    def caller_of_ticket(self, ticket: str) -> Caller | None:
        """Return the caller for whom `ticket_of` gave this ticket, or None if its credential is no longer
        valid.

        A ticket is no secret, and does not authenticate anybody. So only trusted gateways may use this.
        """
        kind, _, rest = ticket.partition(" ")
        if kind == "jwt":
            jwt = Jwt.from_ticket(rest)
            return _caller_with(jwt) if jwt and self.jwts.is_valid(jwt) else None
        key = rest.partition(" ")[0]
        access = self._broker.metadata().access
        if kind == "token" and (token := access.tokens.get(key)) and not self._has_expired(token):
            found = _principal_of(token), Credential(key, token)
        elif kind == "password" and (user := access.users.get(key)):
            found = Principal(key, "password"), Credential(key, user)
        else:
            return None
        return Caller(*found) if ticket_of(found[1]) == ticket else None

    # --- open calls -----------------------------------------------------------------------------------

    @contextmanager
    def watch_call(self, credential: Credential, end: Callable[[], None]) -> Iterator[None]:
        """Watch a call until the block ends: `end` is called soon after the credential becomes invalid."""
        stay = OpenCall(credential, end)
        self._open_calls[stay] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._recheck_open_calls)
        previous = open_call.set(stay)
        try:
            yield
        finally:
            open_call.reset(previous)
            del self._open_calls[stay]

    def _recheck_open_calls(self) -> None:
        """End the open calls whose credentials are no longer valid. A stream first gets GRACE_SECONDS to end
        by itself.
        """
        if not self._open_calls:  # the timer is not stopped earlier, because most calls are short
            self._timer = None
            return
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._recheck_open_calls)
        now = self._clock.monotonic()
        try:
            access = self._broker.metadata().access
        except MillpondError:  # the broker is stopping, and ends all calls
            return
        for stay in list(self._open_calls):
            key, value = stay.credential
            if isinstance(value, Token):
                is_valid = access.tokens.get(key) == value and not self._has_expired(value)
            elif isinstance(value, Jwt):
                is_valid = self.jwts.is_valid(value)
            else:
                is_valid = access.users.get(key) == value
            if is_valid:
                continue
            if stay.ends_at is None:
                stay.ends_at = now
                if stay.fail is not None:
                    stay.ends_at += GRACE_SECONDS
                    stay.fail(self.error_for(stay.credential))
            if now >= stay.ends_at:
                stay.ends_at = math.inf
                stay.end()

    def error_for(self, credential: Credential) -> MillpondError:
        """Return the error for a call whose credential has become invalid."""
        key, value = credential
        if isinstance(value, Token):
            return Unauthenticated(reason="the token was revoked or has expired")
        if isinstance(value, User):
            return Unauthenticated(reason="the password was changed, or the user deleted")
        if value.expires_ms <= self._clock.now_ms():
            return Unauthenticated(reason="the token has expired")
        with suppress(BrokerNotReady):
            if key not in self._broker.metadata().access.issuers:
                return Unauthenticated(reason=f"issuer {key!r} was removed")
        # The token may be valid under the new settings too. The client finds that out by trying again.
        return BrokerNotReady(reason=f"the settings or keys of issuer {key!r} have changed")

    def gauges(self) -> Iterator[Gauge]:
        """Yield the numbers of refused calls and of checked signatures."""
        yield "callers_refused_total", {}, self.refused
        yield "jwt_signatures_checked_total", {}, self.jwts.signatures_checked


def _principal_of(token: Token) -> Principal:
    return Principal(token.name, "token", is_local=not token.issuer, groups=frozenset(token.groups))


def _caller_with(token: Jwt) -> Caller:
    return Caller(token.principal, Credential(token.principal.name.partition(":")[0], token))


def ticket_of(credential: Credential) -> str:
    """Return a *ticket*: a text that names this version of a credential.

    A gateway that has seen the secret keeps the ticket, and asks by it whether the login is still valid.
    """
    key, value = credential
    if isinstance(value, Jwt):
        return f"jwt {value.to_ticket()}"
    if isinstance(value, Token):
        return f"token {key} {hashlib.sha256(value.token_hash).hexdigest()[:16]}"
    return f"password {key} {hashlib.sha256(value.verifier.server_key).hexdigest()[:16]}"


def address_key(peer: str) -> str:
    """Return the key by which password checks from an address are rate-limited: the host, or for IPv6 its /64
    network, all of which may belong to one machine.
    """
    host = unquote(peer).removeprefix("ipv6:").rpartition(":")[0].strip("[]").partition("%")[0]
    try:
        return IPv6Address(host).packed[:8].hex()
    except ValueError:
        return host
