"""The certificate of a port, its key, and the authority of those who connect to it.

The files are read again when they change. What cannot be used then is reported, and the broker goes on with
what it has.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from millpond.wire.errors import InvalidConfig
from millpond_broker.observe.logs import event

_log: Final = logging.getLogger(__name__)

LOOK_SECONDS: Final = 2.0
"""How soon a changed file is noticed."""
WARN_SECONDS: Final = 14 * 86_400.0
"""How long before its end a certificate is reported."""
FILE_BYTES_MAX: Final = 4 << 20
"""Larger files are refused: they are not certificates."""


@dataclass(frozen=True, kw_only=True)
class TlsFiles:
    """The files of one port, in PEM format."""

    certificate: Path
    key: Path
    authority: Path | None
    """Whose certificates those who connect must have. None if they need none."""
    authority_key: str
    """The name of the setting for `authority`, for errors."""
    is_own_authority: bool = False
    """Whether the port's own certificate has to come from there, too: brokers also connect to each other."""


class Certificate(NamedTuple):
    """The contents of the files, which belong together. Times are of time.time()."""

    chain: bytes
    key: bytes
    authority: bytes | None
    valid_from: float
    expires_at: float
    is_signed: bool
    """Whether it comes from the authority that it has to come from."""


Signature = tuple[tuple[int, int, int], ...]


class CertificateFiles:
    """The certificate that a port uses now. `current` may be read from any thread.

    Raises InvalidConfig if the files cannot be used at the start.
    """

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._seen = self._signature()
        self.current = read(files)
        self._failure: str | None = None
        """Why the present files are not used."""
        self._is_failure_told = False

    def look(self, now: float) -> None:
        """Read the files again if they have changed, or could not be used before."""
        seen = self._signature()
        is_changed, self._seen = seen != self._seen, seen
        if not is_changed and self._failure is None:
            return
        failure = self._replace(now)
        if failure is None or is_changed:
            self._failure, self._is_failure_told = failure, False
        elif not self._is_failure_told:
            # Certificate and key are two files: what did not fit together may have been half of a change.
            self._failure, self._is_failure_told = failure, True
            event(_log, logging.ERROR, "certificate_not_replaced", reason=failure)

    def _replace(self, now: float) -> str | None:
        """Use what the files have now, or return why that cannot be or would be worse than before."""
        try:
            new = read(self._files)
        except InvalidConfig as error:
            return str(error)
        except Exception as error:  # whatever the files contain, the broker keeps what it has
            return f"{self._files.certificate} or {self._files.key}: {type(error).__name__}: {error}"
        if (flaw := self._flaw(new, now)) is not None and self._flaw(self.current, now) is None:
            return f"{self._files.certificate} {flaw}"
        if new != self.current:
            self.current = new
            path, expires = str(self._files.certificate), _date(new.expires_at)
            event(_log, logging.INFO, "certificate_replaced", certificate=path, expires=expires)
        return None

    def _flaw(self, certificate: Certificate, now: float) -> str | None:
        """Why nobody would accept a certificate, or None."""
        if now >= certificate.expires_at:
            return f"has expired on {_date(certificate.expires_at)}"
        if now < certificate.valid_from:
            return f"is not valid before {_date(certificate.valid_from)}"
        return None if certificate.is_signed else f"is not signed by {self._files.authority}"

    def problem(self, now: float) -> str | None:
        """What an administrator has to do something about, or None."""
        if self._is_failure_told:
            return f"a new one cannot be used: {self._failure}"
        if (flaw := self._flaw(self.current, now)) is not None:
            return f"{self._files.certificate} {flaw}; replace it"
        if self.current.expires_at - now > WARN_SECONDS:
            return None
        return f"{self._files.certificate} expires on {_date(self.current.expires_at)}; replace it"

    def _signature(self) -> Signature:
        paths = (self._files.certificate, self._files.key, self._files.authority)
        return tuple(_state(path) for path in paths if path is not None)


async def watch_certificates(watched: Sequence[CertificateFiles], tell: Callable[[str | None], None]) -> None:
    """Keep the certificates of all ports fresh until cancelled. `tell` gets what is wrong, or None."""
    while True:
        for files in watched:
            files.look(time.time())
        problems = (files.problem(time.time()) for files in watched)
        tell(next((problem for problem in problems if problem is not None), None))
        await asyncio.sleep(LOOK_SECONDS)


def read(files: TlsFiles) -> Certificate:
    """Read and check the files. Raises InvalidConfig, which names the setting and the file."""
    chain, key = _contents("tls.certificate", files.certificate), _contents("tls.key", files.key)
    certificates = _certificates("tls.certificate", files.certificate, chain)
    if _private_key(files.key, key).public_key() != certificates[0].public_key():
        raise InvalidConfig(key="tls.key", reason=f"{files.key} does not belong to {files.certificate}")
    authority, is_signed = None, True
    if files.authority is not None:
        authority_key = f"tls.{files.authority_key}"
        authority = _contents(authority_key, files.authority)
        authorities = _certificates(authority_key, files.authority, authority)
        is_signed = not files.is_own_authority or _is_signed(certificates, authorities)
    return Certificate(
        chain,
        key,
        authority,
        certificates[0].not_valid_before_utc.timestamp(),
        certificates[0].not_valid_after_utc.timestamp(),
        is_signed,
    )


def _private_key(path: Path, data: bytes) -> PrivateKeyTypes:
    try:
        return load_pem_private_key(data, password=None)
    except TypeError:
        reason = f"{path} is encrypted; store it without a password, readable only by the broker's user"
    except UnsupportedAlgorithm as error:
        reason = f"{path} is of a kind that is not supported: {error}"
    except ValueError:
        reason = f"{path} is not a private key in PEM format"
    raise InvalidConfig(key="tls.key", reason=reason)


def _is_signed(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Whether one of the authorities has signed a certificate of the chain, or is one."""
    for certificate in chain:
        for authority in authorities:
            with suppress(ValueError, TypeError, InvalidSignature):
                if certificate != authority:
                    certificate.verify_directly_issued_by(authority)
                return True
    return False


def _contents(key: str, path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise InvalidConfig(key=key, reason=f"{path} cannot be read: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise InvalidConfig(key=key, reason=f"{path} has more than {FILE_BYTES_MAX} bytes")
    return data


def _certificates(key: str, path: Path, data: bytes) -> list[x509.Certificate]:
    try:
        certificates = x509.load_pem_x509_certificates(data)
        for certificate in certificates:
            certificate.public_key()
    except UnsupportedAlgorithm as error:
        reason = f"{path} is of a kind that is not supported: {error}"
        raise InvalidConfig(key=key, reason=reason) from None
    except ValueError:
        raise InvalidConfig(key=key, reason=f"{path} has no valid certificate in PEM format") from None
    return certificates


def _state(path: Path) -> tuple[int, int, int]:
    try:
        found = path.stat()
    except OSError:
        return (0, 0, 0)
    return (found.st_ino, found.st_size, found.st_mtime_ns)


def _date(at: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(at))
