"""The HTTP requests to an identity provider: its description, its keys, and the ID token for a code.

Requests go only to what an administrator has named, or that provider has. They use `HTTPS_PROXY`, and follow
no redirect. All failures are raised as ProviderFailed.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import ssl
import threading
import time
import urllib.request
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote_plus, urlencode

from millpond_broker.access.signatures import public_keys
from millpond_broker.core.access.credentials import IssuerSettings, Provider
from millpond_broker.core.access.issuers import is_secure_url

T = TypeVar("T")

ANSWER_SECONDS: Final = 8.0
ANSWER_BYTES_MAX: Final = 1 << 20
KEYS_BYTES_MAX: Final = 64 << 10
"""What the keys of one issuer may take in the metadata: about a hundred."""
REASON_CHARACTERS_MAX: Final = 400
DISCOVERY: Final = "/.well-known/openid-configuration"
SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class ProviderFailed(Exception):
    """A provider was not reached, has refused, or has given an unusable answer."""

    def __init__(self, reason: str) -> None:
        printable = "".join(filter(str.isprintable, reason[:REASON_CHARACTERS_MAX]))
        super().__init__(printable)


async def fetch(settings: IssuerSettings, now_ms: int) -> Provider:
    """Fetch a provider's description and keys."""
    return await _in_thread(
        lambda: _of_kubernetes(now_ms) if settings.kubernetes else _of_url(settings, now_ms)
    )


async def redeem(
    settings: IssuerSettings, endpoint: str, form: Mapping[str, str], client_secret: str
) -> tuple[str, str]:
    """Return the ID token and the access token for the authorization code in `form`."""
    fields = {"grant_type": "authorization_code", **form}
    authorization = ""
    if client_secret:
        pair = f"{quote_plus(settings.audience)}:{quote_plus(client_secret)}"
        authorization = f"Basic {base64.b64encode(pair.encode()).decode()}"
    else:
        fields["client_id"] = settings.audience
    answer = await _in_thread(
        lambda: _request(endpoint, settings.ca, authorization, urlencode(fields).encode())
    )
    if not isinstance(token := answer.get("id_token"), str):
        raise ProviderFailed(f"{endpoint} has sent no ID token")
    return token, str(answer.get("access_token"))


async def user_info(settings: IssuerSettings, endpoint: str, access_token: str) -> dict[str, Any]:
    """Return the claims about the person whom an access token is for."""
    return await _in_thread(lambda: _request(endpoint, settings.ca, f"Bearer {access_token}"))


def _of_url(settings: IssuerSettings, now_ms: int) -> Provider:
    described = _request(settings.url.removesuffix("/") + DISCOVERY, settings.ca)
    if described.get("issuer") != settings.url:
        raise ProviderFailed(f"the provider calls itself {described.get('issuer')!r}; give exactly that URL")
    keys = _keys_in(_request(str(described.get("jwks_uri")), settings.ca))
    authorization_endpoint = str(described.get("authorization_endpoint"))
    token_endpoint = str(described.get("token_endpoint"))
    if settings.no_console or not (is_secure_url(authorization_endpoint) and is_secure_url(token_endpoint)):
        return Provider(settings.url, keys, now_ms)
    # Some providers put groups into a token only for a scope of that name. Others refuse unknown scopes.
    offered = described.get("scopes_supported")
    offered = offered if isinstance(offered, list) else ["email", "profile"]
    scopes = ("openid", *(scope for scope in ("email", "profile", settings.groups_claim) if scope in offered))
    userinfo = str(described.get("userinfo_endpoint"))
    userinfo = userinfo if is_secure_url(userinfo) else ""
    return Provider(settings.url, keys, now_ms, authorization_endpoint, token_endpoint, scopes, userinfo)


def _of_kubernetes(now_ms: int) -> Provider:
    """Ask the pod's API server. Its issuer's public address may not be reachable from here."""
    try:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = os.environ["KUBERNETES_SERVICE_PORT"]
        ca = (SERVICE_ACCOUNT / "ca.crt").read_text(encoding="ascii")
        authorization = f"Bearer {(SERVICE_ACCOUNT / 'token').read_text(encoding='ascii').strip()}"
    except (KeyError, OSError, ValueError):
        raise ProviderFailed("the broker is not in a pod that has its service account's token") from None
    server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    described = _request(server + DISCOVERY, ca, authorization, is_direct=True)
    keys = _keys_in(_request(f"{server}/openid/v1/jwks", ca, authorization, is_direct=True))
    return Provider(str(described.get("issuer")), keys, now_ms)


def _keys_in(key_set: dict[str, Any]) -> tuple[str, ...]:
    keys = public_keys(key_set.get("keys"))
    if not keys:
        raise ProviderFailed("the provider publishes no asymmetric key for signatures")
    if sum(map(len, keys)) > KEYS_BYTES_MAX:
        raise ProviderFailed(f"the provider's keys have more than {KEYS_BYTES_MAX} bytes")
    return keys


def _request(
    url: str, ca: str, authorization: str = "", form: bytes | None = None, *, is_direct: bool = False
) -> dict[str, Any]:
    """Return the JSON object that an address answers with. `is_direct` passes by any proxy."""
    if not is_secure_url(url):
        raise ProviderFailed(f"the provider names {url!r}, which is not an address with https://")
    opener = urllib.request.OpenerDirector()
    opener.addheaders = [("User-Agent", "millpond"), ("Accept", "application/json, */*")]
    if authorization:
        opener.addheaders.append(("Authorization", authorization))
    deadline = time.monotonic() + ANSWER_SECONDS
    body = b""
    try:
        if url.startswith("http:"):
            opener.add_handler(urllib.request.HTTPHandler())
        else:
            context = ssl.create_default_context(cadata=ca.encode("ascii", "ignore").decode() or None)
            context.verify_flags &= (
                ~ssl.VERIFY_X509_STRICT
            )  # many clusters' authorities lack a key identifier
            opener.add_handler(urllib.request.HTTPSHandler(context=context))
            opener.add_handler(urllib.request.ProxyHandler({} if is_direct else None))
        with opener.open(url, form, timeout=ANSWER_SECONDS) as response:
            while part := response.read1(ANSWER_BYTES_MAX):
                body += part
                if len(body) > ANSWER_BYTES_MAX or time.monotonic() > deadline:
                    raise ProviderFailed(f"the answer of {url} is too large or too slow")
    except (OSError, HTTPException, ValueError) as error:
        cause = getattr(error, "reason", None) or error
        hint = "; name its authority with --provider-ca" if isinstance(cause, ssl.CertificateError) else ""
        raise ProviderFailed(f"{url} was not reached: {cause}{hint}") from None
    return _object_in(body, response.status, url)


def _object_in(body: bytes, status: int, url: str) -> dict[str, Any]:
    try:
        answer = json.loads(body)
    except (ValueError, RecursionError):
        answer = None
    if not isinstance(answer, dict):
        raise ProviderFailed(f"{url} answers with status {status}, and no JSON object")
    if status != 200:
        details = (str(answer[key]) for key in ("error", "error_description", "message") if key in answer)
        raise ProviderFailed(": ".join((f"{url} answers with status {status}", *details)))
    return answer


async def _in_thread(work: Callable[[], T]) -> T:
    """Run requests in a daemon thread, so that a silent provider holds up neither other work nor the exit."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:  # no answer of a provider may end the broker
            outcome.set_exception(error if isinstance(error, ProviderFailed) else ProviderFailed(repr(error)))

    threading.Thread(target=run, name="provider", daemon=True).start()
    try:
        return await asyncio.wait_for(asyncio.wrap_future(outcome), ANSWER_SECONDS)
    except TimeoutError:
        raise ProviderFailed(f"the provider has not answered in {ANSWER_SECONDS:g} s") from None
