"""An identity provider for simulated brokers. Its tokens are real, but its keys come without a network."""

import asyncio
import json
from unittest.mock import patch

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from millpond_broker.access import providers
from millpond_broker.access.identity import PresentedCredentials
from millpond_broker.core.access.credentials import Provider

URL = "https://login.invalid"


def _key(number):
    return Ed25519PrivateKey.from_private_bytes(number.to_bytes(32))


class SimulatedProvider:
    """Its keys are numbered, and it shows those in `published`."""

    def __init__(self):
        self.published = [0]
        self.is_down = False
        self.fetches = 0

    def installed(self):
        """The block in which brokers fetch from it."""
        return patch.object(providers, "fetch", self._fetch)

    async def _fetch(self, settings, now_ms):
        self.fetches += 1
        to_jwk = jwt.algorithms.OKPAlgorithm.to_jwk
        keys = [to_jwk(_key(it).public_key(), as_dict=True) | {"kid": str(it)} for it in self.published]
        await asyncio.sleep(0.1)
        if self.is_down:
            raise providers.ProviderFailed("it is down")
        return Provider(settings.url, tuple(map(json.dumps, keys)), now_ms)


async def name_at(broker, key, audience="millpond"):
    """As whom a broker takes a new token of Ann's that is signed with this key."""
    now = broker.now_ms() // 1000
    claims = {"iss": URL, "aud": audience, "sub": "ann", "iat": now - 300, "exp": now + 3600}
    token = jwt.encode(claims, _key(key), "EdDSA", {"kid": str(key)})
    return (await broker.identity.caller(PresentedCredentials(f"Bearer {token}"))).principal.name
