"""Checks the signature and the standard claims of a JWT, with PyJWT.

PyJWT is imported at its first use, since most clusters have no issuer.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final

from millpond.wire.errors import Unauthenticated

_KEY_TYPES: Final = {
    **dict.fromkeys(("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"), "RSA"),
    **dict.fromkeys(("ES256", "ES384", "ES512"), "EC"),
    "EdDSA": "OKP",
}
"""The accepted algorithms, each with its type of key. With a symmetric one, whoever checks could sign."""
_PUBLIC_FIELDS: Final = ("kty", "kid", "alg", "crv", "n", "e", "x", "y")
SKEW_SECONDS: Final = 60
"""How far a provider's clock may be ahead."""
TIME_SECONDS_MAX: Final = 1 << 40


def public_keys(published: object) -> tuple[str, ...]:
    """Return the keys for signatures in a provider's list of JWKs, as they are stored."""
    return tuple(
        json.dumps({field: key[field] for field in _PUBLIC_FIELDS if field in key})
        for key in (published if isinstance(published, list) else ())
        if isinstance(key, dict) and key.get("kty") in _KEY_TYPES.values() and key.get("use", "sig") == "sig"
    )


def verify(text: str, keys: Iterable[str], url: str) -> tuple[dict[str, Any], str] | None:
    """Return a token's claims and the key that has signed it, or None if that key is not among `keys`.

    Raises Unauthenticated. The caller checks the audience. `expiry_ms` checks the times, because they go by
    the cluster's clock.
    """
    import jwt  # noqa: PLC0415 - see the module's docstring

    try:
        header = jwt.get_unverified_header(text)
        algorithm = str(header.get("alg"))
        if algorithm not in _KEY_TYPES:
            raise Unauthenticated(
                reason="the token is not signed with an asymmetric algorithm, such as RS256"
            )
        candidates = [key for key in keys if _fits(json.loads(key), algorithm, header.get("kid"))]
        for key in candidates:
            try:
                claims = jwt.decode(
                    text,
                    jwt.PyJWK.from_json(key, algorithm),
                    algorithms=[algorithm],
                    issuer=url,
                    options={
                        "verify_aud": False,
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                    },
                )
            except jwt.InvalidSignatureError:
                continue  # a provider may give its next key the same id, or none
            return claims, key
    except (jwt.PyJWTError, ValueError, TypeError, RecursionError) as error:
        raise Unauthenticated(reason=f"the token or its key is malformed ({type(error).__name__})") from None
    return None


def _fits(key: dict[str, object], algorithm: str, key_id: object) -> bool:
    has_algorithm = key["kty"] == _KEY_TYPES[algorithm] and key.get("alg", algorithm) == algorithm
    return has_algorithm and key_id in (None, key.get("kid"))


def _time_ms(claim: object) -> int | None:
    """Return the time in a claim such as `exp`, or None if it is not a time."""
    if isinstance(claim, int | float) and 0 <= claim < TIME_SECONDS_MAX:
        return int(claim * 1000)
    return None


def expiry_ms(claims: dict[str, object], now_ms: int) -> int:
    """Return when a token expires. Raises Unauthenticated unless it is valid now."""
    expires_ms = _time_ms(claims.get("exp"))
    begins_ms = _time_ms(claims.get("nbf", 0))
    if expires_ms is None:
        raise Unauthenticated(reason="the token has no expiry (claim 'exp')")
    if expires_ms <= now_ms:
        raise Unauthenticated(reason="the token has expired")
    if begins_ms is None or begins_ms > now_ms + 1000 * SKEW_SECONDS:
        raise Unauthenticated(reason="the token is not yet valid")
    return expires_ms
