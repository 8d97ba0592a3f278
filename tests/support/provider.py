"""A small OpenID Connect provider on loopback, whose keys, tokens and outages a test controls."""

import base64
import hashlib
import json
import secrets
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlencode

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

AUDIENCE = "millpond"


class Provider:
    """Serves until its block ends. Its code flow approves at once, as `person`."""

    def __init__(self, tls=None):
        self.is_down = False
        self.fetches = 0
        self.person = {"sub": "ann"}
        self.keys = {}
        self._codes = {}
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.provider = self
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self.rotate()

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def rotate(self, *, keep=True):
        """Sign with a new key from now on. The earlier ones stay published if `keep` says so."""
        self.keys = {
            **(self.keys if keep else {}),
            secrets.token_hex(4): ec.generate_private_key(ec.SECP256R1()),
        }

    def claims(self, sub="ann", lifetime=300, **claims):
        """The claims of a valid token, with these changes. None leaves a claim out."""
        now = time.time()
        usual = {"iss": self.url, "aud": AUDIENCE, "sub": sub, "iat": int(now), "exp": now + lifetime}
        return {name: value for name, value in (usual | claims).items() if value is not None}

    def token(self, sub="ann", lifetime=300, **claims):
        """A token that the newest key has signed."""
        *_, (key_id, key) = self.keys.items()
        return jwt.encode(self.claims(sub, lifetime, **claims), key, "ES256", {"kid": key_id})

    def approve(self, asked):
        """The code for the parameters of an authorization request."""
        code = secrets.token_hex(8)
        self._codes[code] = asked
        return code

    def answer(self, path, fields):
        """The status and the JSON for a request, or the address of a redirect."""
        if self.is_down:
            return 503, {"error": "down"}
        if path == "/keys":
            self.fetches += 1
            to_jwk = jwt.algorithms.ECAlgorithm.to_jwk
            keys = [to_jwk(key.public_key(), as_dict=True) | {"kid": kid} for kid, key in self.keys.items()]
            return 200, {"keys": keys}
        if path == "/authorize":
            query = urlencode({"code": self.approve(fields), "state": fields["state"]})
            return 302, f"{fields['redirect_uri']}?{query}"
        if path == "/token":
            return self._redeem(fields)
        return 200, {
            "issuer": self.url,
            "jwks_uri": f"{self.url}/keys",
            "authorization_endpoint": f"{self.url}/authorize",
            "token_endpoint": f"{self.url}/token",
            "scopes_supported": ["openid", "email", "groups"],
        }

    def _redeem(self, fields):
        asked = self._codes.pop(fields["code"], {})
        shown = challenge_of(fields["code_verifier"]), fields["redirect_uri"]
        if shown != (asked.get("code_challenge"), asked.get("redirect_uri")):
            return 400, {"error": "invalid_grant"}
        return 200, {"id_token": self.token(nonce=asked.get("nonce"), **self.person)}


def challenge_of(verifier):
    """PKCE's challenge, by the method S256."""
    return base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        status, answer = self.server.provider.answer(path, dict(parse_qsl(form or query)))
        body = json.dumps(answer).encode()
        self.send_response(status)
        if status == 302:
            self.send_header("Location", answer)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass
