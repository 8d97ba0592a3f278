"""Decides which requests a gateway answers, since any web page can make its browser send requests to it.

It also reads a caller's credential from the request. `millpond_gateway.process` makes the `Callers`. Call
`check` before acting on a request.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from millpond.errors import InvalidConfig
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.headers import header_of
from millpond_gateway.shared.credential import ANONYMOUS, TOKEN_PREFIX, Credential, credential_of

READING: Final = ("GET", "HEAD")


class Callers:
    """Guards against cross-site request forgery and DNS rebinding, and reads a caller's credential.

    A write from another site's page is recognised by the headers that browsers add, and is refused.

    A read is harmless as long as the browser hides the answer from the page. To see it, the page would have
    to point its own host name at this machine (DNS rebinding). So a gateway on loopback, or one with
    --check-host, accepts only requests for `localhost`, for an IP address, or for a name that it was given.
    """

    def __init__(
        self,
        *,
        checks_host: bool,
        names: Collection[str] = (),
        origins: Collection[str] = (),
    ) -> None:
        """`checks_host`: requests for an unknown host name are rejected. `names`: further host names
        to accept. `origins`: other sites whose pages may call, or `*`.

        Raises InvalidConfig for an entry of `origins` that is not an origin.
        """
        self._origins = frozenset(map(_normalize_origin, origins))
        self._checks_host = checks_host
        self._known = {"localhost", *(name.lower() for name in names)}

    def check(self, request: Request) -> None:
        """Raise Refusal for an unknown host name, or for a write from another site."""
        host = header_of(request, b"host") or ""
        if self._checks_host and host not in self._known:
            name = host.lower() if host.endswith("]") else host.lower().rpartition(":")[0] or host.lower()
            if name not in self._known and not _is_ip_address(name.strip("[]")):
                what = f"the host name {name!r} is not known here; name it with --allow-host"
                raise Refusal(403, "UNKNOWN_HOST", what)
            if len(self._known) < 1000:
                self._known.add(host)  # with its port, so that the next check is one lookup
        if request.method in READING:
            return
        site = header_of(request, b"sec-fetch-site")
        if site is None:  # browsers send it only to secure sites; otherwise compare Origin and Host
            origin = header_of(request, b"origin")
            is_other = origin is not None and origin.partition("://")[2] != host
        else:
            is_other = site in ("cross-site", "same-site")
        if is_other and self._origins.isdisjoint(("*", header_of(request, b"origin"))):
            what = "a page of another site may not change anything here, unless --allow-origin names it"
            raise Refusal(403, "OTHER_SITE", what)

    def with_cors(self, app: ASGIApp) -> ASGIApp:
        """Wrap an application, so that browsers let pages of the allowed origins call it."""
        if not self._origins:
            return app
        return CORSMiddleware(
            app,
            allow_origins=sorted(self._origins),
            allow_methods=["*"],
            allow_headers=["*"],
            expose_headers=["Retry-After"],
        )

    def credential_of(self, request: Request) -> Credential:
        """Return a caller's credential: a bearer token, or the token or name and password of HTTP Basic.

        Any other Authorization header is taken to be meant for a proxy, and the caller is anonymous.
        """
        shown = header_of(request, b"authorization")
        if shown is None:
            return ANONYMOUS
        kind, _, text = shown.partition(" ")
        if kind.lower() == "bearer" and text.strip().startswith(TOKEN_PREFIX):
            return Credential(text.strip())
        if kind.lower() == "basic":
            with suppress(ValueError):
                name, _, password = b64decode(text.strip(), validate=True).decode().partition(":")
                is_only_token = name.startswith(TOKEN_PREFIX) and not password
                return Credential(name) if is_only_token else credential_of(name, password)
        return ANONYMOUS


def jwt_of(request: Request) -> str | None:
    """Return a request's bearer token or password, if that may be a JWT."""
    kind, _, text = (header_of(request, b"authorization") or "").partition(" ")
    secret = ""
    if kind.lower() == "bearer":
        secret = text.strip()
    elif kind.lower() == "basic":
        with suppress(ValueError):
            name, _, password = b64decode(text.strip(), validate=True).decode().partition(":")
            secret = password or name
    return secret if secret.count(".") == 2 else None


def add_challenges(response: Response, request: Request) -> None:
    """Add the headers to a 401 that say how to authenticate.

    Some clients send a password only after a Basic challenge. Browsers get none: they would open their login
    dialog over the console, which asks for a token itself.
    """
    response.headers.append("WWW-Authenticate", "Bearer")
    if header_of(request, b"sec-fetch-mode") is None and header_of(request, b"referer") is None:
        response.headers.append("WWW-Authenticate", 'Basic realm="millpond", charset="UTF-8"')


def _normalize_origin(text: str) -> str:
    """Return an origin as browsers send it: in lower case, and without a slash or a default port."""
    origin = text.lower().removesuffix("/")
    if origin != "*" and not re.fullmatch(r"[a-z][a-z0-9+.-]*://[^/?#@*\s]+", origin):
        what = f"{text!r} is neither * nor a scheme and a host, such as https://shop.example"
        raise InvalidConfig(key="--allow-origin", reason=what)
    return origin.removesuffix({"http": ":80", "https": ":443"}.get(origin.partition(":")[0], ""))


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
