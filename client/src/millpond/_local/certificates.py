"""A private certificate authority in a directory, and the certificates that it signs.

ca.crt          the authority's certificate, which clients and brokers trust
ca.key          its private key: anyone who has it can pose as any broker or client
NAME.crt        the certificate of a broker or a client
NAME.key        its private key

Making a certificate again renews it, and keeps its key. So only one file changes, in one step, and a running
broker never finds a certificate beside the key of another.
"""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from millpond._local.atomic_file import write_whole
from millpond.wire.errors import InvalidConfig

CA: Final = "ca"
"""The name of the authority's files."""
CA_DAYS: Final = 3650
DAYS: Final = 365
"""How long certificates of brokers and clients are valid. They are renewed without a restart."""
COMMON_NAME_CHARACTERS_MAX: Final = 64  # the limit of X.509
THIS_MACHINE: Final = ("localhost", "127.0.0.1", "::1")
"""Names in every broker's certificate, so that commands on the broker's own machine can connect."""
PRIVATE_DOMAINS: Final = ("localhost", "internal", "local", "home.arpa", "test", "example")
"""Reserved domains, in which no public site can be."""
NUMBER_MAX: Final = 99
"""Beside a machine `b1`, an authority signs for `b0` to `b99`: a constraint cannot be a pattern."""

_PUBLIC_SUFFIX: Final = re.compile(r"[a-z]{2,3}\.[a-z]{2}")
"""Domains such as co.uk, in which anybody can register a name."""
_CLOCK_SKEW: Final = dt.timedelta(hours=1)
"""How much the clocks of other machines may be behind."""
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9_@][A-Za-z0-9_.@-]{0,199}")
_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")


class Issued(NamedTuple):
    """The files, names and expiry time of a certificate that was issued."""

    certificate: Path
    key: Path
    names: tuple[str, ...]
    """The names and addresses of a broker, or the name of a client."""
    expires: dt.datetime


class Authority:
    """A certificate authority whose files are in a directory. Both are created if they are missing.

    A new one with `domains` signs only for these host names and the names below them.

    Raises InvalidConfig if its files are not valid or not complete, and OSError.
    """

    def __init__(self, directory: Path, domains: Sequence[str] = ()) -> None:
        self._directory = directory
        self.certificate: Final = directory / f"{CA}.crt"
        if not self.certificate.exists():
            directory.mkdir(parents=True, exist_ok=True)
            self._write_authority(domains, dt.timedelta(days=CA_DAYS))
        self._own = _read_certificate(self.certificate)
        self._key = _read_key(directory / f"{CA}.key")
        if self._own.public_key() != self._key.public_key():
            raise InvalidConfig(key=str(self.certificate), reason=f"does not belong to {CA}.key beside it")

    @property
    def domains(self) -> tuple[str, ...]:
        """The name constraints: the host names for which it signs, with all names below them. Empty: all."""
        try:
            found = self._own.extensions.get_extension_for_class(x509.NameConstraints).value
        except x509.ExtensionNotFound:
            return ()
        return tuple(each.value for each in found.permitted_subtrees or () if isinstance(each, x509.DNSName))

    def allow(self, domains: Sequence[str]) -> bool:
        """Sign for these domains too. Return whether that has changed the authority's certificate. It keeps
        its key and its end, so all that it has signed stays valid.
        """
        added = [domain for domain in domains if not self._signs_for(domain)]
        if added:
            left = self._own.not_valid_after_utc - dt.datetime.now(dt.UTC)
            self._write_authority((*self.domains, *added), left)
            self._own = _read_certificate(self.certificate)
        return bool(added)

    def check_names(self, names: Sequence[str]) -> None:
        """Raise InvalidConfig if clients would refuse a certificate of this authority with these names."""
        for name in names:
            if isinstance(_alternative_name(name), x509.DNSName) and not self._signs_for(name):
                reason = (
                    "is outside of the names that the authority signs for; use an IP address or a name that"
                    " ends in .internal, or first run: millpond init --renew --allow DOMAIN"
                )
                raise InvalidConfig(key=name, reason=reason)

    def _signs_for(self, host: str) -> bool:
        domains = self.domains
        return not domains or any(f".{host.lower()}".endswith(f".{domain}") for domain in domains)

    def broker(self, names: Sequence[str], days: int = DAYS) -> Issued:
        """Make or renew the certificate of a broker with these host names and IP addresses. The first one is
        the name of its files.
        """
        names = tuple(dict.fromkeys((*names, *THIS_MACHINE)))
        self.check_names(names)
        alternatives = x509.SubjectAlternativeName([_alternative_name(name) for name in names])
        # Brokers are also clients of each other.
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._issue(names, uses, days, alternatives)

    def client(self, name: str, days: int = DAYS) -> Issued:
        """Make or renew the certificate of a client. Brokers identify the client by `name`."""
        if not name.isprintable() or len(name) > COMMON_NAME_CHARACTERS_MAX:
            reason = f"{name!r} is not a name of up to {COMMON_NAME_CHARACTERS_MAX} characters"
            raise InvalidConfig(key="client", reason=reason)
        if "." in name and _HOST.fullmatch(name):  # OpenSSL applies the constraints to such a common name
            self.check_names([name])
        return self._issue((name,), [ExtendedKeyUsageOID.CLIENT_AUTH], days)

    def _write_authority(self, domains: Sequence[str], life: dt.timedelta) -> None:
        """Write the CA's files. The certificate is written last, so it never exists without its key."""
        path = self._directory / f"{CA}.key"
        key = _read_key(path) if path.exists() else _create_key_file(path)
        name = _x509_name("millpond private authority")
        builder = (
            _certificate_builder(name, name, key, life)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs=True), critical=True)
        )
        if domains:
            # Addresses stay free: gRPC's TLS library refuses every certificate under a constraint on them.
            permitted = [x509.DNSName(domain) for domain in dict.fromkeys(domains)]
            builder = builder.add_extension(x509.NameConstraints(permitted, None), critical=True)
        _write_certificate(self.certificate, builder.sign(key, hashes.SHA256()))

    def _issue(
        self,
        names: tuple[str, ...],
        uses: list[x509.ObjectIdentifier],
        days: int,
        alternatives: x509.SubjectAlternativeName | None = None,
    ) -> Issued:
        stem = names[0].replace("*", "any").replace(":", "_")
        if _FILE_NAME.fullmatch(stem) is None or stem == CA:
            raise InvalidConfig(
                key=names[0], reason="cannot be the name of a file; choose another first name"
            )
        path, key_path = self._directory / f"{stem}.crt", self._directory / f"{stem}.key"
        key = _read_key(key_path) if key_path.exists() else _create_key_file(key_path)
        left = self._own.not_valid_after_utc - dt.datetime.now(dt.UTC)
        builder = (
            _certificate_builder(
                _x509_name(names[0]), self._own.subject, key, min(dt.timedelta(days=days), left)
            )
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False
            )
        )
        if alternatives is not None:
            builder = builder.add_extension(alternatives, critical=False)
        made = builder.sign(self._key, hashes.SHA256())
        _write_certificate(path, made)
        return Issued(path, key_path, names, made.not_valid_after_utc)


def domains_for(names: Sequence[str]) -> list[str]:
    """Return name constraints that admit these machines, and those that are likely to be added to them.
    Raises InvalidConfig.
    """
    domains = list(PRIVATE_DOMAINS)
    for name in names:
        if not isinstance(_alternative_name(name), x509.DNSName):
            continue
        first, dot, parent = name.partition(".")
        if first == "*" or ("." in parent and not _PUBLIC_SUFFIX.fullmatch(parent)):
            domains.append(parent)
            continue
        domains.append(name)
        stem = first.rstrip("0123456789")
        if stem != first:
            width = len(first) - len(stem)
            domains += [f"{stem}{number:0{width}}{dot}{parent}" for number in range(NUMBER_MAX + 1)]
    return domains


def checked_domains(names: Sequence[str]) -> list[str]:
    """Return domains that a user has typed, in lower case. Raises InvalidConfig."""
    domains = [name.lower().removeprefix("*.") for name in names]
    for domain in domains:
        if not isinstance(_alternative_name(domain), x509.DNSName):
            raise InvalidConfig(key=domain, reason="is an address, and those are always allowed")
    return domains


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, life: dt.timedelta
) -> x509.CertificateBuilder:
    now = dt.datetime.now(dt.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + life)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:COMMON_NAME_CHARACTERS_MAX])])


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        if _HOST.fullmatch(name) is None:
            reason = f"{name!r} is neither a host name nor an IP address; leave out the port"
            raise InvalidConfig(key="broker", reason=reason) from None
        return x509.DNSName(name)


def _create_key_file(path: Path) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(ec.SECP256R1())
    text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_whole(path, text.decode("ascii"), 0o600)
    return key


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except FileNotFoundError:
        reason = f"is missing: {path.stem}.crt beside it cannot be used to sign certificates without it"
        raise InvalidConfig(key=str(path), reason=reason) from None
    except (ValueError, TypeError):  # TypeError: it has a password
        raise InvalidConfig(key=str(path), reason="is not a private key without a password") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidConfig(key=str(path), reason="was not made by `millpond cert`")
    return key


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError:
        raise InvalidConfig(key=str(path), reason="is not a certificate") from None


def _write_certificate(path: Path, certificate: x509.Certificate) -> None:
    write_whole(path, certificate.public_bytes(serialization.Encoding.PEM).decode("ascii"))
