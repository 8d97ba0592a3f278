"""The credentials that a client sends with every call: a token, maybe from a file, or name and password."""

from __future__ import annotations

import base64
import logging
import math
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.credentials import JWT_BYTES_MAX, TOKEN_PREFIX, is_jwt, token_id_of, unverified_claims
from millpond.wire.errors import BrokerNotReady, InvalidConfig, MillpondError, Unauthenticated
from millpond.wire.text_files import text_of

_log: Final = logging.getLogger("millpond")

TOKEN_VARIABLE: Final = "MILLPOND_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE_VARIABLE: Final = "MILLPOND_TOKEN_FILE"  # noqa: S105 - the name of a variable
USER_VARIABLE: Final = "MILLPOND_USER"
PASSWORD_VARIABLE: Final = "MILLPOND_PASSWORD"  # noqa: S105 - the name of a variable
AUTHORIZATION_KEY: Final = "authorization"
"""Key in the metadata of every call. The value is that of the HTTP header of this name."""
TOKEN_BYTES_MAX: Final = 4 * JWT_BYTES_MAX
"""The most bytes that are read from a token file."""
READ_SECONDS: Final = 1.0
"""How often a token's file is read again, at most, while the token is accepted."""
OUTDATED_SECONDS: Final = 2.0
"""For this long after a call with an earlier token has ended, a refusal may be about that token."""
LATE_SECONDS: Final = 60.0
"""For this long after a JWT has expired, refused calls are repeated, since its successor may be late.
A client with a token file has no such limit once it was accepted."""
WARN_SECONDS: Final = 60.0
"""How often a client logs that it is waiting for a new token."""
SKEW_SECONDS: Final = 5.0
"""By this much the clock of a broker may be ahead, when it finds that a JWT has expired."""


class UserKey(NamedTuple):
    """A user whose password a broker has verified. `connect(user=…)` accepts it in place of name and
    password. `key`, in hexadecimal digits, is as secret as the password.
    """

    name: str
    key: str

    def __repr__(self) -> str:
        return f"UserKey({self.name!r})"


class NoToken:
    """As a client's token: send no token and no password, even if the environment has one."""


class RenewableToken:
    """A token that is replaced while its client runs. A stream keeps the token with which it began."""

    def __init__(self, header: str) -> None:
        self._value = header
        self._outdated_at = -math.inf
        """When the latest call ended that had sent an earlier token."""

    def current(self) -> str:
        """Return the authorization header."""
        return self._value

    def ended(self, shown: str) -> None:
        """Note that a call has ended which sent the header `shown`. If that is outdated, a refusal may
        follow.
        """
        if shown != self._value:
            self._outdated_at = time.monotonic()

    def refused(self, refusal: Unauthenticated) -> MillpondError:
        """Return the error for a call that was just refused: a retriable one if another token may help."""
        if time.monotonic() - self._outdated_at < OUTDATED_SECONDS:
            return BrokerNotReady(reason="the token of this client was renewed")
        return refusal


class SharedToken(RenewableToken):
    """The longest-lived of the JWTs that a gateway's clients have shown for one principal with the same
    groups. Its times are those of `time.monotonic`.
    """

    def __init__(self, principal: str, token: str, ends_at: float) -> None:
        super().__init__(f"Bearer {token}")
        self.principal: Final = principal
        self.ends_at = ends_at
        self.refusal: Unauthenticated | None = None
        """Why it has ended for good."""

    def renew(self, token: str, ends_at: float) -> None:
        """Use this token from now on, if it lasts longer."""
        if ends_at > self.ends_at:
            before, self._value = self._value, f"Bearer {token}"
            if time.monotonic() >= self.ends_at:
                self.ended(before)  # a refusal of it may be on its way to `refused`
            self.ends_at = ends_at

    def current(self) -> str:
        """Return the authorization header. After the end it is one that all brokers refuse: they would ignore
        the JWT of a removed issuer, and go by the gateway's certificate.
        """
        return self._value if self.refusal is None else f"Bearer {TOKEN_PREFIX}"

    def refused(self, refusal: Unauthenticated) -> MillpondError:
        """Return the error for a refused call, and end for good unless another token may help."""
        if self.refusal is None:
            if 0 <= time.monotonic() - self.ends_at < LATE_SECONDS:
                return BrokerNotReady(
                    reason=f"the token of {self.principal} has expired, and was not renewed yet"
                )
            if (error := super().refused(refusal)) is not refusal:
                return error
            self.refusal = refusal
        return Unauthenticated(reason=self.refusal.reason)


class TokenFile(RenewableToken):
    """A token in a file, which is read again so that the token can be renewed while the program runs.

    Raises InvalidConfig if the file has no token at first; `key` is the option that the error names. If the
    file becomes invalid later, the last valid token stays in use.
    """

    def __init__(self, path: str | os.PathLike[str], key: str) -> None:
        self._path = Path(path).absolute()
        self._key = key
        super().__init__(self._read())
        self._read_at = time.monotonic()
        self.was_accepted = False
        """Whether the client has connected. A rejected JWT is then not a mistake in its configuration."""
        self._warned_at = -math.inf

    def current(self) -> str:
        """Return the authorization header, re-reading the file at most once in READ_SECONDS."""
        if time.monotonic() - self._read_at >= READ_SECONDS:
            self._refresh()
        return self._value

    def refused(self, refusal: Unauthenticated) -> MillpondError:
        """Return the error for a refused call: a retriable one if the file was renewed, or is about to be."""
        self._refresh()
        error = super().refused(refusal)
        if error is not refusal or not self._awaits_renewal():
            return error
        reason = f"{refusal.reason}; waiting for a new token in {self._path}"
        if self.was_accepted and time.monotonic() - self._warned_at >= WARN_SECONDS:
            self._warned_at = time.monotonic()
            _log.warning("%s", reason)
        return BrokerNotReady(reason=reason)

    def _awaits_renewal(self) -> bool:
        expiry = claims_of(self._value).get("exp")
        if not isinstance(expiry, int | float):
            return False
        now = time.time()
        return self.was_accepted or now - LATE_SECONDS < expiry <= now + SKEW_SECONDS

    def _refresh(self) -> None:
        self._read_at = time.monotonic()
        if os.path.isfile(self._path):  # noqa: PTH113 - it raises nothing; a pipe can be read only once
            with suppress(InvalidConfig):  # the file may be half written
                before, self._value = self._value, self._read()
                self.ended(before)  # a refusal of it may be on its way to `refused`

    def _read(self) -> str:
        try:
            with self._path.open("rb") as file:
                text = text_of(file.read(TOKEN_BYTES_MAX), "replace").strip()
        except (OSError, ValueError) as error:  # ValueError: a NUL in the path
            reason = error.strerror if isinstance(error, OSError) else error
            raise InvalidConfig(key=self._key, reason=f"{self._path} cannot be read: {reason}") from None
        return _bearer_header(self._key, text, f"the text in {self._path} is not a token")


Authorization = str | RenewableToken | None
"""The value to send with every call, or where to get it. None: the client has no credential."""


def claims_of(authorization: Authorization) -> dict[str, object]:
    """Return the unverified claims of a client's JWT. Other credentials have none."""
    header = authorization.current() if isinstance(authorization, RenewableToken) else authorization
    return unverified_claims((header or "").removeprefix("Bearer "))


def authorization_of(
    environ: Mapping[str, str],
    token: str | SharedToken | NoToken | None = None,
    user: tuple[str, str] | None = None,
    token_file: str | os.PathLike[str] | None = None,
) -> Authorization:
    """Return the client's credentials. Without further arguments, they come from `environ`.

    Raises InvalidConfig, which never repeats the secret.
    """
    if token_file is not None:
        if token is not None or user is not None:
            raise InvalidConfig(key="token_file", reason="cannot be combined with a token or a user")
        return TokenFile(token_file, "token_file")
    if user is not None:
        if token is not None:
            raise InvalidConfig(key="user", reason="cannot be combined with a token")
        if isinstance(user, UserKey):
            return f"Scram {_encode_credentials(*user)}"
        return _basic_header(*user)
    if isinstance(token, NoToken):
        return None
    if isinstance(token, SharedToken):
        return token
    if token is not None and not isinstance(token, str):
        raise TypeError(f"token must be a str, not {type(token).__name__}")
    if token is not None:
        key = "token"
        text = token
    else:
        key = TOKEN_VARIABLE
        text = environ.get(TOKEN_VARIABLE, "")
    if text := text.removeprefix("\ufeff").strip():  # `$(cat FILE)` may bring a byte order mark
        return _bearer_header(key, text, "is not a token")
    if token is None and (path := environ.get(TOKEN_FILE_VARIABLE)):
        return TokenFile(path, TOKEN_FILE_VARIABLE)
    return _basic_header_from_environ(environ)


def _bearer_header(key: str, text: str, flaw: str) -> str:
    if token_id_of(text) is None and not is_jwt(text):
        advice = "give all of it, as `millpond token create` printed it, or a JWT (eyJ…) and nothing else"
        raise InvalidConfig(key=key, reason=f"{flaw}: {advice}")
    return f"Bearer {text}"


def _basic_header_from_environ(environ: Mapping[str, str]) -> str | None:
    name = environ.get(USER_VARIABLE, "")
    password = environ.get(PASSWORD_VARIABLE, "")
    if name and not password:
        raise InvalidConfig(key=PASSWORD_VARIABLE, reason=f"is not set, but {USER_VARIABLE} is")
    return _basic_header(name, password) if name else None


def _basic_header(name: str, password: str) -> str:
    if ":" in name:
        raise InvalidConfig(key="user", reason="has a colon, which user names may not have")
    return f"Basic {_encode_credentials(name, password)}"


def _encode_credentials(name: str, secret: str) -> str:
    return base64.b64encode(f"{name}:{secret}".encode()).decode()


def with_certificate_hint(
    refusal: Unauthenticated, authorization: Authorization, *, has_certificate: bool
) -> Unauthenticated:
    """Add to a refusal why a client's certificate did not help, if that was its only credential."""
    if authorization is not None or not has_certificate:
        return refusal
    unused = "the certificate of this client was not asked for, because the brokers have no tls.client_ca"
    return Unauthenticated(reason=f"{refusal.reason}; {unused}")
