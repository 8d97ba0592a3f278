"""TLS of a client: whom it trusts, its own certificate, and why a handshake fails.

gRPC reports most failed handshakes as a closed connection. So `why_unreached` repeats the handshake with
Python's own TLS, which names the reason, and also finds a broker that uses TLS although the client does not.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import grpc

from millpond._core.cluster_view import NotTrusted, Unreached
from millpond._streams.frame_socket import connect
from millpond.wire.addresses import split_address
from millpond.wire.errors import InvalidConfig
from millpond.wire.text_files import text_of

TLS_VARIABLE: Final = "MILLPOND_TLS"
CA_VARIABLE: Final = "MILLPOND_CA"
CERTIFICATE_VARIABLE: Final = "MILLPOND_CERTIFICATE"
KEY_VARIABLE: Final = "MILLPOND_KEY"

EXAMINE_SECONDS_MAX: Final = 2.0
"""The timeout for diagnosing a failed connection: a handshake, and the broker's answer to it."""
FILE_BYTES_MAX: Final = 4 << 20
"""Larger files are refused. Those with all authorities of a system have a quarter of a megabyte."""

_SYSTEM_FILES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora, Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
)
"""Where systems keep the authorities that they trust, if OpenSSL's own setting names no file."""
_SWITCH: Final = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
    "": None,
}

FilePath = str | os.PathLike[str]
"""A file path, as a string or a path-like object."""


class TlsFiles(NamedTuple):
    """Paths of files in PEM format. Without `ca`, the authorities that the system trusts are used."""

    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    """None if the key is in the file of the certificate."""


def tls_files(
    environ: Mapping[str, str],
    *,
    tls: bool | None = None,
    ca: FilePath | None = None,
    certificate: FilePath | None = None,
    key: FilePath | None = None,
) -> TlsFiles | None:
    """Return the files of a client, or None if it does not use TLS. Omitted arguments come from `environ`.

    Raises InvalidConfig for arguments that contradict each other.
    """
    given = [name for name, value in (("ca", ca), ("certificate", certificate), ("key", key)) if value]
    if tls is False and given:
        raise InvalidConfig(key="tls", reason=f"is False, but {given[0]} is given, which needs TLS")
    if tls is None and not given:
        tls = switch(environ, TLS_VARIABLE)
    if tls is False:
        return None
    if certificate is None and key is None:
        certificate = environ.get(CERTIFICATE_VARIABLE)
        key = environ.get(KEY_VARIABLE)
    paths = (ca or environ.get(CA_VARIABLE), certificate, key)
    files = TlsFiles(*(os.fspath(path) if path else None for path in paths))
    if files.key and not files.certificate:
        raise InvalidConfig(key="key", reason="is given without a certificate")
    return files if tls or any(files) else None


def switch(environ: Mapping[str, str], name: str) -> bool | None:
    """Return whether a variable is on or off; None if it is not set. Raises InvalidConfig."""
    text = environ.get(name, "")
    try:
        return _SWITCH[text.strip().lower()]
    except KeyError:
        raise InvalidConfig(key=name, reason=f"{text!r} is neither 1 nor 0") from None


class ClientTls:
    """A client's TLS credentials for gRPC and for Python's `ssl`, loaded from its files.

    Raises InvalidConfig if one of them cannot be used.
    """

    def __init__(self, files: TlsFiles) -> None:
        self.files: Final = files
        self._read()

    def refresh(self) -> None:
        """Reload the files if they have changed. Invalid files are ignored, as an update may be half done."""
        if self._file_versions() != self._seen:
            with suppress(InvalidConfig):
                self._read()

    def _file_versions(self) -> tuple[tuple[int, int] | None, ...]:
        return tuple(map(_file_version, self.files))

    def _read(self) -> None:
        """Load the files. If one is invalid, this raises InvalidConfig and changes nothing."""
        files = self.files
        # Before the reading, so that a change during it is noticed by the next `refresh`.
        seen = self._file_versions()
        roots = _read("ca", files.ca) if files.ca else _system_authorities()
        certificate = _read("certificate", files.certificate) if files.certificate else None
        key = _read("key", files.key) if files.key else certificate
        if key is not None and b"PRIVATE KEY-----" not in key:
            reason = f"{files.key or files.certificate} has no private key"
            raise InvalidConfig(key="key", reason=f"{reason}; give the file that has it (MILLPOND_KEY)")
        self.context = _ssl_context(files, roots)
        """The credentials as a context for Python's `ssl`."""
        self.credentials = grpc.ssl_channel_credentials(roots, key, certificate)
        self._seen = seen


def _file_version(path: str | None) -> tuple[int, int] | None:
    """Return a file's inode and time of change, or None if there is no such file."""
    try:
        found = None if path is None else Path(path).stat()
    except OSError:
        return None
    return None if found is None else (found.st_ino, found.st_mtime_ns)


def _read(key: str, path: str) -> bytes:
    """Return a PEM file as UTF-8. Raises InvalidConfig, which names the option `key`."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidConfig(key=key, reason=f"{path} cannot be read: {reason}") from None
    text = text_of(data, "replace")
    if "-----BEGIN " not in text or len(data) > FILE_BYTES_MAX:
        raise InvalidConfig(key=key, reason=f"{path} is not a file in PEM format")
    if key != "ca" and b"-----BEGIN " not in data:  # OpenSSL reads these files itself
        raise InvalidConfig(key=key, reason=f"{path} is UTF-16; save it as UTF-8")
    return text.encode()


def _system_authorities() -> bytes | None:
    """The authorities that this system trusts. None if there is no file of them: gRPC brings its own."""
    for path in (ssl.get_default_verify_paths().cafile, *_SYSTEM_FILES):
        if path is not None:
            with suppress(InvalidConfig):
                return _read("ca", path)
    return None


def _ssl_context(files: TlsFiles, roots: bytes | None) -> ssl.SSLContext:
    # Not `create_default_context`, which refuses some certificates of private authorities that gRPC accepts.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if roots is None:
        context.load_default_certs()
    else:
        try:
            context.load_verify_locations(cadata=roots.decode("ascii", "replace"))
        except ssl.SSLError:
            raise InvalidConfig(key="ca", reason=f"{files.ca} has no valid certificate") from None
    if files.certificate is not None:
        try:
            context.load_cert_chain(files.certificate, files.key, password=_refuse_encrypted_key)
        except ssl.SSLError as error:
            raise _key_pair_error(files, error) from None
    return context


def _refuse_encrypted_key() -> str:
    raise InvalidConfig(key="key", reason="is encrypted; store it without a password, readable only by you")


def _key_pair_error(files: TlsFiles, error: ssl.SSLError) -> InvalidConfig:
    if error.reason == "KEY_VALUES_MISMATCH":
        return InvalidConfig(key="key", reason=f"{files.key} does not belong to {files.certificate}")
    where = files.certificate if files.key is None else f"{files.certificate} or {files.key}"
    return InvalidConfig(key="certificate", reason=f"{where} is not valid: {error.reason or error}")


# --- why a handshake fails ---------------------------------------------------------------------------

NEEDS_TLS: Final = NotTrusted(
    "it accepts encrypted connections only: give the certificate of its authority as ca (MILLPOND_CA), or"
    " set tls if that is a public one"
)
NEEDS_NO_TLS: Final = NotTrusted(
    "it does not use TLS: connect without tls, ca and certificate, or give the broker a certificate"
)
NEEDS_CERTIFICATE: Final = NotTrusted(
    "it requires a certificate of the client: give certificate and key (MILLPOND_CERTIFICATE, MILLPOND_KEY)"
)
NOT_A_BROKER: Final = (
    "it accepts connections, but does not respond as a broker; it may be a port for Kafka or MQTT clients"
)
"""Not a permanent failure, since a proxy behaves the same while its broker is down."""
# OpenSSL's codes for a certificate that fails verification.
_X509_EXPIRED: Final = 10
_X509_NOT_YET_VALID: Final = 9
_X509_UNKNOWN_AUTHORITY: Final = (2, 18, 19, 20, 21)
_X509_OTHER_NAME: Final = (62, 64)
_FLIGHTS: Final = 3
"""The number of turns that each side takes in a handshake."""
_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNKNOWN_PROTOCOL", "RECORD_LAYER_FAILURE")
"""OpenSSL's reasons for a handshake with a peer that does not speak TLS."""


async def why_unreached(address: str, tls: ClientTls | None) -> str | None:
    """Connect to an address again, and return what is wrong with it, or None if nothing is found."""
    host, port = split_address(address)
    context = _unverified_context() if tls is None else tls.context
    made = None
    try:
        async with asyncio.timeout(EXAMINE_SECONDS_MAX):
            made = await connect(host, port, may_block=True)
            reader, writer = await asyncio.open_connection(sock=made, ssl=context, server_hostname=host)
            try:
                if tls is None:
                    return NEEDS_TLS
                # The broker checks this client's certificate after the handshake has ended on this side. It
                # sends its first byte only if it accepts the certificate.
                is_accepted = bool(await reader.read(1))
            finally:
                writer.close()
    except ssl.SSLCertVerificationError as error:
        return _why_not_trusted(host, error)
    except ssl.SSLError as error:
        if error.reason in _NO_TLS:
            return None if tls is None else NEEDS_NO_TLS
        return NEEDS_TLS if tls is None else _why_refused(tls)
    except ConnectionRefusedError:
        return Unreached.REFUSED
    except OSError:  # such as a timeout, or a reset: not a matter of TLS
        return None if made is None else NOT_A_BROKER
    except ValueError:
        return None
    return None if is_accepted else _why_refused(tls)


def _unverified_context() -> ssl.SSLContext:
    """Return a context that verifies nothing, for a diagnostic handshake after which nothing is sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context


def _why_not_trusted(host: str, error: ssl.SSLCertVerificationError) -> NotTrusted:
    if error.verify_code == _X509_EXPIRED:
        return NotTrusted("its certificate has expired: renew it there")
    if error.verify_code == _X509_NOT_YET_VALID:
        return NotTrusted("its certificate is not valid yet: compare the clocks of both machines")
    if error.verify_code in _X509_OTHER_NAME:
        return NotTrusted(
            f"its certificate does not have the name {host}: connect by one of its names, or add this one"
        )
    if error.verify_code in _X509_UNKNOWN_AUTHORITY:
        return NotTrusted(
            "an authority that this client does not trust has signed its certificate: give the certificate of"
            " that authority as ca (MILLPOND_CA)"
        )
    return NotTrusted(f"its certificate is not valid: {error.verify_message}")


def _why_refused(tls: ClientTls) -> NotTrusted:
    """Guess why the broker has refused this client's certificate, since its gRPC gives no reason."""
    if tls.files.certificate is None:
        return NEEDS_CERTIFICATE
    if _has_expired(tls.files.certificate, tls.files.key):
        return NotTrusted(f"this client's certificate has expired; renew {tls.files.certificate}")
    return NotTrusted(
        f"it does not accept this client's certificate, {tls.files.certificate}: an authority that the broker"
        " trusts (tls.client_ca) has to sign it, for use by clients"
    )


def _has_expired(certificate: str, key: str | None) -> bool:
    """Whether a certificate has expired.

    Python's TLS checks only a peer's certificate. So this runs a handshake in memory, in which a server
    checks it.
    """
    client = _unverified_context()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_REQUIRED
    server.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust it whatever has signed it
    server.load_verify_locations(certificate)
    for context in (client, server):
        context.load_cert_chain(certificate, key)
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    ends = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
    for end in ends * _FLIGHTS:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            return error.verify_code == _X509_EXPIRED
    return False
