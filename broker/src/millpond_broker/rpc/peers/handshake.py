"""Authenticates two brokers to each other by the cluster's secret, which is never sent. Does no I/O.

    opener                                      server
    Hello(version, role, who, wanted, nonce) →
                                              ← Challenge(who, nonce)
    Proof(mac) →
                                              ← Accepted(mac), or Refusal(reason, mac)

Each MAC covers all fields of Hello and Challenge, so any change on the way invalidates it. The MACs of the
two sides have different labels, so that neither side's proof can be sent back to it. The opener proves its
identity first, so a stranger who connects to the port receives nothing that could be used to guess the secret
offline. Both sides derive the keys of the stream in the same way, one for each direction.

A broker's identity includes the incarnation of its start, except on links between voters.

`dial.py` and `voter_connection.py` are the openers, and `streams.py` and `voter_incoming.py` the servers.
"""

from __future__ import annotations

import enum
import hmac
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.names import BROKER_ID_MAX
from millpond.wire.text_files import text_of
from millpond_broker.peers.voter_port import PeerIdentity
from millpond_broker.rpc.peers.secret import SECRET_BYTES_MIN
from millpond_broker.v1 import peer_pb2 as pb

VERSION: Final = 1
NONCE_BYTES: Final = 32
DIRECTORY_ID_CHARACTERS_MAX: Final = 512
CLUSTER_ID_BYTES_MAX: Final = 64
INCARNATION_BYTES: Final = 16
DETAILS_CHARACTERS_MAX: Final = 200
"""The length to which the peer's reason for ending a link is shortened, since the peer may be any program."""
_PROTOCOL: Final = b"millpond peer link"
_WANTS_DIRECT: Final = b"opener wants a direct connection"


class Reason(enum.StrEnum):
    """Why a link or stream was refused or has ended. Logs show the value, and limit their rate for each."""

    MALFORMED = "malformed"
    VERSION = "version"
    ROLE = "role"
    WRONG_PEER = "wrong_peer"
    SECRET = "secret"  # noqa: S105 - the name of a reason, and no secret
    NOT_ADMITTED = "not_admitted"
    TOO_SLOW = "too_slow"
    TOO_MANY = "too_many"
    ALTERED = "altered"
    TOO_LARGE = "too_large"
    NO_ROOM = "no_room"
    STALLED = "stalled"
    REPLACED = "replaced"
    UNREACHABLE = "unreachable"
    ENCRYPTION = "encryption"
    REFUSED = "refused_by_peer"
    CLOSED = "closed"
    MOVED = "moved"
    FAILED = "failed"


class LinkRefused(Exception):
    """A link or a stream was refused or has ended. `detail` explains the `reason` in words."""

    def __init__(self, reason: Reason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason
        self.detail = detail


_NEVER_CONNECTED: Final = "failed to connect"
_ENCRYPTION: Final = (
    ("hostname verification", "its certificate does not have the host of its address"),
    ("certificate has expired", "its certificate has expired"),
    ("certificate_verify_failed", "the authority in tls.peer_ca has not signed its certificate"),
    ("wrong_version_number", "it does not use encryption; see tls.optional"),
    ("socket closed", "it ends connections at once: encryption (tls.peer_ca) or certificates do not match"),
)
"""What gRPC says about handshakes of TLS that failed, and what it means."""


def unreached(details: str) -> LinkRefused:
    """Convert gRPC's description of a failed connection to a `LinkRefused`, explaining common TLS errors."""
    text = details.lower()
    if _NEVER_CONNECTED in text:
        for words, meaning in _ENCRYPTION:
            if words in text:
                return LinkRefused(Reason.ENCRYPTION, meaning)
    return LinkRefused(Reason.UNREACHABLE, f"UNAVAILABLE: {details[:DETAILS_CHARACTERS_MAX]}")


@dataclass(frozen=True, slots=True)
class AuthenticatedPeer:
    """The authenticated peer, and the keys of this stream."""

    peer: PeerIdentity
    key: bytes
    """The key for messages of the opener."""
    incarnation: bytes = b""
    answers_key: bytes = b""
    """The key for messages of the server."""
    direct_port: int = 0
    """The port on which the server accepts direct connections (`direct_port.py`); 0 if it accepts none."""


def _normalized(secret: bytes) -> bytes:
    """Return the text of a secret that was saved with a byte order mark, in UTF-8. Any other is unchanged."""
    if json.detect_encoding(secret) not in ("utf-8-sig", "utf-16", "utf-32"):
        return secret
    text = text_of(secret, "ignore").removesuffix("\n").encode()
    return text if len(text) >= SECRET_BYTES_MIN else secret


class _Side:
    """What opener and server have in common: the secret, and the two frames that their MACs cover."""

    def __init__(self, secret: bytes, identity: PeerIdentity) -> None:
        self._peer_level_min = identity.peer_level_min
        self._secret = _normalized(secret)
        self._hello: pb.PeerHello | None = None
        self._challenge: pb.PeerChallenge | None = None

    def _check_level(self, peer: pb.PeerName) -> None:
        if peer.feature_level < self._peer_level_min:
            raise LinkRefused(
                Reason.VERSION, f"broker {peer.broker_id} runs a release that is too old; stop and upgrade it"
            )

    def _is_valid(self, mac: bytes, label: bytes) -> bool:
        return hmac.compare_digest(mac, self._mac(label))

    def _mac(self, label: bytes) -> bytes:
        assert self._hello is not None, "it was sent or received"
        assert self._challenge is not None, "it was sent or received"
        return _mac(self._secret, label, self._hello, self._challenge)


class Opener(_Side):
    """The client side of the handshake. The methods must be called once each, in this order."""

    def __init__(
        self,
        secret: bytes,
        identity: PeerIdentity,
        *,
        wanted: int,
        role: pb.PeerRole,
        nonce: bytes,
        incarnation: bytes = b"",
        wants_direct: bool = False,
    ) -> None:
        assert len(nonce) == NONCE_BYTES
        super().__init__(secret, identity)
        self._hello: pb.PeerHello = pb.PeerHello(
            version=VERSION,
            role=role,
            opener=_encode_identity(identity, role, incarnation),
            wanted_broker_id=wanted,
            nonce=nonce,
        )
        self._wants_direct = wants_direct

    def hello(self) -> pb.PeerFrame:
        """Return the first frame of the stream."""
        return pb.PeerFrame(hello=self._hello)

    def prove(self, answer: pb.PeerFrame) -> pb.PeerFrame:
        """Answer the challenge with a proof. Raises LinkRefused."""
        _check_kind(answer, "challenge")
        server = _decode_identity(answer.challenge.server, self._hello.role)
        _check_nonce(answer.challenge.nonce)
        self._check_level(answer.challenge.server)
        if server.broker_id != self._hello.wanted_broker_id:
            wanted = self._hello.wanted_broker_id
            raise LinkRefused(Reason.WRONG_PEER, f"broker {server.broker_id} answers there, not {wanted}")
        self._challenge = answer.challenge
        direct_mac = self._mac(_WANTS_DIRECT) if self._wants_direct else b""
        return pb.PeerFrame(proof=pb.PeerProof(mac=self._mac(b"opener"), direct_mac=direct_mac))

    def finish(self, answer: pb.PeerFrame) -> AuthenticatedPeer:
        """Verify the proof of the server and return its identity. Raises LinkRefused, with NOT_ADMITTED if
        the server is authentic but refuses this broker.
        """
        assert self._challenge is not None, "`prove` comes first"
        if answer.WhichOneof("kind") == "refusal":
            reason = answer.refusal.reason
            if not self._is_valid(answer.refusal.mac, _refusal_label(reason)):
                raise LinkRefused(Reason.SECRET, "its refusal is wrong: it has another cluster secret")
            raise LinkRefused(Reason.NOT_ADMITTED, reason)
        _check_kind(answer, "accepted")
        if not self._is_valid(answer.accepted.mac, b"server"):
            raise LinkRefused(Reason.SECRET, "its proof is wrong: it has another cluster secret")
        port = answer.accepted.direct_port
        port_mac = answer.accepted.direct_mac
        if (port or port_mac) and not self._is_valid(port_mac, _direct_label(port)):
            raise LinkRefused(Reason.SECRET, "its port for direct connections was altered")
        peer = _authenticated_peer(self._challenge.server, self._hello.role, self._mac)
        return replace(peer, direct_port=port)


class Server(_Side):
    """The server side of the handshake. The methods must be called once each, in this order."""

    def __init__(
        self,
        secret: bytes,
        identity: PeerIdentity,
        *,
        role: pb.PeerRole,
        nonce: bytes,
        incarnation: bytes = b"",
    ) -> None:
        assert len(nonce) == NONCE_BYTES
        super().__init__(secret, identity)
        self._role = role
        self._challenge: pb.PeerChallenge = pb.PeerChallenge(
            server=_encode_identity(identity, role, incarnation), nonce=nonce
        )
        self.wants_direct = False
        """Whether the opener has made an authenticated request for a direct connection."""

    def challenge(self, opening: pb.PeerFrame) -> pb.PeerFrame:
        """Answer the first frame. Raises LinkRefused."""
        _check_kind(opening, "hello")
        hello = opening.hello
        own = self._challenge.server.broker_id
        if hello.version != VERSION:
            raise LinkRefused(Reason.VERSION, f"version {hello.version} is not {VERSION}")
        if hello.role != self._role:
            raise LinkRefused(Reason.ROLE, f"role {hello.role} is not {self._role}")
        opener = _decode_identity(hello.opener, self._role)
        _check_nonce(hello.nonce)
        self._check_level(hello.opener)
        if hello.wanted_broker_id != own:
            raise LinkRefused(Reason.WRONG_PEER, f"this is broker {own}, not {hello.wanted_broker_id}")
        if opener.broker_id == own:
            raise LinkRefused(Reason.WRONG_PEER, f"this is also broker {own}")
        self._hello = hello
        return pb.PeerFrame(challenge=self._challenge)

    def check(self, answer: pb.PeerFrame) -> AuthenticatedPeer:
        """Verify the proof of the opener and return its identity. Raises LinkRefused."""
        _check_kind(answer, "proof")
        assert self._hello is not None, "`challenge` comes first"
        mac = answer.proof.mac
        direct_mac = answer.proof.direct_mac
        if not self._is_valid(mac, b"opener"):
            raise LinkRefused(Reason.SECRET, "its proof is wrong: it has another cluster secret")
        if direct_mac:
            if not self._is_valid(direct_mac, _WANTS_DIRECT):
                raise LinkRefused(Reason.SECRET, "the direct-connection request failed authentication")
            self.wants_direct = True
        return _authenticated_peer(self._hello.opener, self._role, self._mac)

    def accept(self, direct_port: int = 0) -> pb.PeerFrame:
        """Return the proof of this side. Only for a peer that has passed `check`."""
        port_mac = self._mac(_direct_label(direct_port)) if direct_port else b""
        accepted = pb.PeerAccepted(mac=self._mac(b"server"), direct_port=direct_port, direct_mac=port_mac)
        return pb.PeerFrame(accepted=accepted)

    def refuse(self, reason: str) -> pb.PeerFrame:
        """Return a refusal with its reason. Only for a peer that has passed `check`."""
        return pb.PeerFrame(refusal=pb.PeerRefusal(reason=reason, mac=self._mac(_refusal_label(reason))))


def _refusal_label(reason: str) -> bytes:
    return b"refusal " + reason.encode()


def _direct_label(port: int) -> bytes:
    return b"direct connections at %d" % port


def _authenticated_peer(
    name: pb.PeerName, role: pb.PeerRole, mac: Callable[[bytes], bytes]
) -> AuthenticatedPeer:
    return AuthenticatedPeer(_decode_identity(name, role), mac(b"stream"), name.incarnation, mac(b"answers"))


def _mac(secret: bytes, label: bytes, hello: pb.PeerHello, challenge: pb.PeerChallenge) -> bytes:
    """Compute a MAC. The length before each field ensures that different handshakes have different
    transcripts.
    """
    fields = (
        _PROTOCOL,
        label,
        str(hello.version).encode(),
        str(hello.role).encode(),
        *_transcript_fields(hello.opener, hello.role),
        str(hello.wanted_broker_id).encode(),
        hello.nonce,
        *_transcript_fields(challenge.server, hello.role),
        challenge.nonce,
    )
    transcript = b"".join(len(field).to_bytes(8, "big") + field for field in fields)
    return hmac.digest(secret, transcript, "sha256")


def _transcript_fields(name: pb.PeerName, role: pb.PeerRole) -> tuple[bytes, ...]:
    fields = str(name.broker_id).encode(), name.directory_id.encode(), name.cluster_id
    return fields if role == pb.PEER_ROLE_METADATA else (*fields, name.incarnation)


def _encode_identity(identity: PeerIdentity, role: pb.PeerRole, incarnation: bytes) -> pb.PeerName:
    assert len(incarnation) == _incarnation_bytes(role), "only brokers on streams have an incarnation"
    return pb.PeerName(
        broker_id=identity.broker_id,
        directory_id=identity.directory_id,
        cluster_id=identity.cluster_id,
        incarnation=incarnation,
        feature_level=FEATURE_LEVEL,
    )


def _decode_identity(name: pb.PeerName, role: pb.PeerRole) -> PeerIdentity:
    if not 1 <= name.broker_id <= BROKER_ID_MAX:
        raise LinkRefused(Reason.MALFORMED, f"an invalid broker id, {name.broker_id}")
    if len(name.directory_id) > DIRECTORY_ID_CHARACTERS_MAX or len(name.cluster_id) > CLUSTER_ID_BYTES_MAX:
        raise LinkRefused(Reason.MALFORMED, "a directory id or a cluster id that is too long")
    if len(name.incarnation) != _incarnation_bytes(role):
        raise LinkRefused(Reason.MALFORMED, f"an incarnation of {len(name.incarnation)} bytes")
    return PeerIdentity(name.broker_id, name.directory_id, name.cluster_id)


def _incarnation_bytes(role: pb.PeerRole) -> int:
    return 0 if role == pb.PEER_ROLE_METADATA else INCARNATION_BYTES


def _check_kind(frame: pb.PeerFrame, wanted: str) -> None:
    if (kind := frame.WhichOneof("kind")) != wanted:
        raise LinkRefused(Reason.MALFORMED, f"{kind or 'an unknown frame'} instead of {wanted}")


def _check_nonce(nonce: bytes) -> None:
    if len(nonce) != NONCE_BYTES:
        raise LinkRefused(Reason.MALFORMED, f"a nonce of {len(nonce)} bytes")
