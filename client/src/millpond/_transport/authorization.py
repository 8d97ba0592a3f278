"""What a client shows of itself with every call: a token, or a name with a password."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond.wire.credentials import token_id_of
from millpond.wire.errors import InvalidConfig, Unauthenticated

TOKEN_VARIABLE: Final = "MILLPOND_TOKEN"  # noqa: S105 - the name of a variable
USER_VARIABLE: Final = "MILLPOND_USER"
PASSWORD_VARIABLE: Final = "MILLPOND_PASSWORD"  # noqa: S105 - the name of a variable
AUTHORIZATION_KEY: Final = "authorization"
"""Key in the metadata of every call. The value is that of the HTTP header of this name."""


class UserKey(NamedTuple):
    """A user whose password a broker has checked: what `connect(user=…)` takes in place of a name and the
    password. The key, in hexadecimal digits, is as secret as that.
    """

    name: str
    key: str

    def __repr__(self) -> str:
        return f"UserKey({self.name!r})"


def authorization_of(
    environ: Mapping[str, str], token: str | None = None, user: tuple[str, str] | None = None
) -> str | None:
    """Return the value to send, or None without any credential. Without arguments, it comes from
    `environ`.

    Raises InvalidConfig, which never repeats the secret.
    """
    if user is not None:
        if token is not None:
            raise InvalidConfig(key="user", reason="cannot be combined with a token")
        if isinstance(user, UserKey):
            return f"Scram {_encoded(*user)}"
        return _basic(*user)
    if token is not None and not isinstance(token, str):
        raise TypeError(f"token must be a str, not {type(token).__name__}")
    key, text = ("token", token) if token is not None else (TOKEN_VARIABLE, environ.get(TOKEN_VARIABLE, ""))
    if not (text := text.strip()):
        return _of_user_in(environ)
    if token_id_of(text) is None:
        reason = "is not a token: give all of it, as `millpond token create` printed it"
        raise InvalidConfig(key=key, reason=reason)
    return f"Bearer {text}"


def _of_user_in(environ: Mapping[str, str]) -> str | None:
    name, password = environ.get(USER_VARIABLE, ""), environ.get(PASSWORD_VARIABLE, "")
    if name and not password:
        raise InvalidConfig(key=PASSWORD_VARIABLE, reason=f"is not set, but {USER_VARIABLE} is")
    return _basic(name, password) if name else None


def _basic(name: str, password: str) -> str:
    if ":" in name:
        raise InvalidConfig(key="user", reason="has a colon, which user names may not have")
    return f"Basic {_encoded(name, password)}"


def _encoded(name: str, secret: str) -> str:
    return base64.b64encode(f"{name}:{secret}".encode()).decode()


def explained(
    refusal: Unauthenticated, authorization: str | None, *, has_certificate: bool
) -> Unauthenticated:
    """Say of a client that has only a certificate why that did not help."""
    if authorization is not None or not has_certificate:
        return refusal
    unused = "the certificate of this client was not asked for, because the brokers have no tls.client_ca"
    return Unauthenticated(reason=f"{refusal.reason}; {unused}")
