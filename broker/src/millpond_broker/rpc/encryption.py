"""The encryption of a broker's port, and of its connections to the same port of other brokers.

Certificates may be replaced while the broker runs, and each new connection uses the current one. The port for
clients (`rpc/server.py`) and that for brokers (`rpc/peers/`) each have an `Encryption`.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

import grpc

from millpond.wire.addresses import split_address
from millpond_broker.platforms import local_address, private_file
from millpond_broker.rpc.mixed_port import MixedPort

if TYPE_CHECKING:  # a broker without certificates does not load the library for them
    from millpond_broker.access.certificates import Certificate, CertificateFiles

PROBE_SECONDS_MAX: Final = 1.0
"""How long another broker may take to show whether it uses TLS."""
TRIAL_SECONDS_MAX: Final = 5.0
"""How long a handshake within this process may take."""
_ACCEPTED: Final = "it needs keys of RSA, or of ECDSA with P-256 or P-384, and a usage that allows servers"


class Encryption:
    """TLS with these certificates, or none.

    With `is_optional`, both kinds of connections are accepted, and each other broker is reached with TLS if
    it supports TLS.
    """

    def __init__(self, certificates: CertificateFiles | None = None, *, is_optional: bool = False) -> None:
        self._certificates = certificates
        self._mixed = MixedPort() if certificates is not None and is_optional else None
        self._contexts: dict[tuple[int, bool], tuple[Certificate, ssl.SSLContext]] = {}
        """By protocol and `verifies`: the latest context, and the certificate for which it was made."""

    @property
    def is_used(self) -> bool:
        """Whether there are certificates."""
        return self._certificates is not None

    @property
    def is_optional(self) -> bool:
        """Whether connections with and without TLS are accepted."""
        return self._mixed is not None

    def server_context(self) -> ssl.SSLContext | None:
        """Return the TLS for a client's direct connection; None without a certificate. It asks for no
        certificate, because the client was identified on gRPC. Raises OSError.
        """
        return self._context(ssl.PROTOCOL_TLS_SERVER, verifies=False)

    def peer_context(self, *, is_server: bool) -> ssl.SSLContext | None:
        """Return the TLS for one end of a direct connection between brokers; None without a certificate. As
        on gRPC, the authority must have signed both certificates, and the server's must have its host.
        Raises OSError.
        """
        return self._context(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT, verifies=True)

    def _context(self, protocol: int, *, verifies: bool) -> ssl.SSLContext | None:
        """Return a context with the current certificate."""
        if self._certificates is None:
            return None
        certificate = self._certificates.current
        known = self._contexts.get((protocol, verifies))
        if known is not None:
            known_certificate, known_context = known
            if known_certificate is certificate:
                return known_context
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0
        if verifies:
            assert certificate.authority is not None, "brokers use TLS among themselves only with tls.peer_ca"
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the authority need not be a root
            context.load_verify_locations(cadata=certificate.authority.decode("ascii", "ignore"))
        # OpenSSL loads a certificate only from a file. The configured files may have changed since they were
        # checked, so it gets a copy of the checked bytes.
        with private_file(certificate.chain + b"\n" + certificate.key) as path:
            context.load_cert_chain(path)
        self._contexts[protocol, verifies] = certificate, context
        return context

    def add_port(self, server: grpc.Server | grpc.aio.Server) -> Callable[[str], int]:
        """Return the function that makes the server listen on an address, and returns the port."""
        certificates = self._certificates
        mixed = self._mixed
        if certificates is None:
            return server.add_insecure_port
        if mixed is None:
            return lambda target: server.add_secure_port(target, _server_credentials(certificates))
        server.add_insecure_port(mixed.plain)
        server.add_secure_port(mixed.encrypted, _server_credentials(certificates))
        return mixed.listen

    def open_channel(self, target: str, options: Sequence[tuple[str, Any]]) -> grpc.Channel:
        """Return a channel to another broker.

        If encryption is optional, this first finds out whether the broker has it, and blocks meanwhile.
        """
        if self._certificates is None:
            return grpc.insecure_channel(target, options=options)
        if self._mixed is not None and not _uses_tls(target):
            return grpc.insecure_channel(target, options=options)
        certificate = self._certificates.current
        credentials = grpc.ssl_channel_credentials(certificate.authority, certificate.key, certificate.chain)
        return grpc.secure_channel(target, credentials, options=options)

    def close(self) -> None:
        """Release what the server does not release itself. Call it after the server has stopped."""
        if self._mixed is not None:
            self._mixed.close()


def _server_credentials(files: CertificateFiles) -> grpc.ServerCredentials:
    """Return credentials for one address.

    Each address needs its own: gRPC asks for a newer certificate before every handshake, and gives it only to
    the address that has asked.
    """
    served = files.current

    def newer() -> Any:
        """Return the certificate if it has changed, else None. Called on threads of gRPC."""
        nonlocal served
        certificate = files.current
        if certificate is served:
            return None
        served = certificate
        return _configuration(certificate)

    return grpc.dynamic_ssl_server_credentials(
        _configuration(served), newer, require_client_authentication=served.authority is not None
    )


def _configuration(certificate: Certificate) -> Any:
    return grpc.ssl_server_certificate_configuration(
        [(certificate.key, certificate.chain)], certificate.authority
    )


def try_handshake(certificate: Certificate, is_mutual: bool) -> str | None:
    """Connect gRPC's client to gRPC's server with this certificate, and return why that fails, or None.

    gRPC's TLS refuses certificates that other libraries accept, and a server that adopts one accepts no
    connection any more. `is_mutual`: the client presents the certificate as well, as brokers do to each
    other. This blocks for some milliseconds. Raises TimeoutError.
    """
    pair = certificate.key, certificate.chain
    if is_mutual:
        client_credentials = grpc.ssl_channel_credentials(certificate.authority, *pair)
    else:
        client_credentials = grpc.ssl_channel_credentials(certificate.chain)
    options = (("grpc.ssl_target_name_override", certificate.host), ("grpc.enable_http_proxy", 0))
    with local_address() as address, ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        try:
            server.add_secure_port(
                address, grpc.ssl_server_credentials([pair], certificate.authority, is_mutual)
            )
        except RuntimeError:
            return f"cannot be loaded by gRPC; {_ACCEPTED}"
        server.start()
        try:
            with grpc.secure_channel(address, client_credentials, options) as channel:
                call: Any = channel.unary_unary("/trial/trial")
                call(b"", timeout=TRIAL_SECONDS_MAX)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                raise TimeoutError from None
            # The server has no methods, and can say so only after a handshake.
            if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
                return f"fails in a handshake with gRPC; {_ACCEPTED}{' and clients' if is_mutual else ''}"
        finally:
            server.stop(0).wait(TRIAL_SECONDS_MAX)
    return None


def _uses_tls(target: str) -> bool:
    """Whether the broker at a gRPC target uses TLS. If it cannot be reached, assume that it does."""
    address = split_address(target.rpartition("/")[2])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # nothing is sent over this connection
    context.set_alpn_protocols(["h2"])
    try:
        with (
            socket.create_connection(address, PROBE_SECONDS_MAX) as connection,
            context.wrap_socket(connection),
        ):
            return True
    except ssl.SSLError as error:
        return error.reason not in _NO_TLS
    except OSError:
        return True


_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL", "RECORD_LAYER_FAILURE")
"""What OpenSSL says about an answer that is not TLS."""
