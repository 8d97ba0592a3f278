"""Keeps a private certificate authority (CA) in a directory, and issues certificates with it.

The directory has:
- `ca.crt`: the authority's certificate, which clients and brokers trust.
- `ca.key`: its private key. Anyone who has it can pose as any broker or client.
- `ca-browser.crt`: only if `ca.crt` constrains names. It is a certificate of the same authority that
  constrains IP addresses as well.
- `NAME.crt` and `NAME.key`: the certificate of a broker or a client, and its private key.

Issuing a certificate again renews it, and keeps its key. So only one file changes, atomically, and a running
broker never finds a certificate and a key that do not match.

Browsers get a CA certificate of their own because gRPC's TLS library refuses every certificate with an IP
address under an authority that constrains addresses.
"""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from millpond._local.atomic_file import write_whole
from millpond.wire.errors import InvalidConfig

CA: Final = "ca"
"""The name of the authority's files."""
FOR_BROWSERS: Final = "ca-browser"
CA_DAYS: Final = 3650
DAYS: Final = 365
"""How long certificates of brokers and clients are valid. They are renewed without a restart."""
COMMON_NAME_CHARACTERS_MAX: Final = 64  # the limit of X.509
THIS_MACHINE: Final = ("localhost", "127.0.0.1", "::1")
"""Names in every broker's certificate, so that commands on the broker's own machine can connect."""
PRIVATE_DOMAINS: Final = ("localhost", "internal", "local", "home.arpa", "test", "example")
"""Reserved domains, in which no public site can be."""
PRIVATE_NETWORKS: Final = (
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
)
"""Reserved networks, in which no public site can be."""
NEIGHBOUR_BITS: Final = {4: 24, 6: 64}
"""By IP version: the prefix of the network around a public address, in which machines can be added."""
NUMBER_MAX: Final = 99
"""For a machine named `b1`, the authority also signs for `b0` to `b99`. They are listed one by one, since a
name constraint cannot be a pattern.
"""

_PUBLIC_SUFFIX: Final = re.compile(r"[a-z]{2,3}\.[a-z]{2}")
"""Domains such as co.uk, in which anybody can register a name."""
_CLOCK_SKEW: Final = dt.timedelta(hours=1)
"""How much the clocks of other machines may be behind."""
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9_@][A-Za-z0-9_.@-]{0,199}")
_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")

Network: TypeAlias = IPv4Network | IPv6Network
Scope: TypeAlias = str | Network
"""A domain with the names below it, or a network."""


class Issued(NamedTuple):
    """The files, names and expiry time of a certificate that was issued."""

    certificate: Path
    key: Path
    names: tuple[str, ...]
    """The names and addresses of a broker, or the name of a client."""
    expires: dt.datetime


class Authority:
    """A certificate authority whose files are in a directory. Both are created if they are missing.

    A new authority that is given `scopes` signs only for the names and addresses in them.

    Raises InvalidConfig if its files are not valid or not complete, and OSError.
    """

    def __init__(self, directory: Path, scopes: Sequence[Scope] = ()) -> None:
        self._directory = directory
        self.certificate: Final = directory / f"{CA}.crt"
        self.for_browsers: Final = directory / f"{FOR_BROWSERS}.crt"
        if not self.certificate.exists():
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path in (self.for_browsers, self.certificate) if scopes else (self.certificate,):
                self._write_authority(path, scopes, dt.timedelta(days=CA_DAYS))
        self._own = _read_certificate(self.certificate)
        self._key = _read_key(directory / f"{CA}.key")
        if self._own.public_key() != self._key.public_key():
            raise InvalidConfig(key=str(self.certificate), reason=f"does not belong to {CA}.key beside it")

    @property
    def scopes(self) -> tuple[Scope, ...]:
        """The domains and networks for which the authority signs. If there is no domain among them, it signs
        for all domains, and likewise for networks.
        """
        domains = _scopes_of(self._own)
        if not domains or not self.for_browsers.exists():
            return domains
        for_browsers = _scopes_of(_read_certificate(self.for_browsers))
        return (*domains, *(scope for scope in for_browsers if not isinstance(scope, str)))

    def allow(self, scopes: Sequence[Scope]) -> list[Path]:
        """Let the authority sign for these scopes too, and return the paths of its certificates that changed.

        They keep their key and their expiry time, so all that the authority has signed stays valid.
        """
        known = self.scopes
        added = [scope for scope in scopes if not _is_within(scope, known)]
        changed = [self.for_browsers] if added and self.for_browsers.exists() else []
        if any(isinstance(scope, str) for scope in added):
            changed.append(self.certificate)
        left = self._own.not_valid_after_utc - dt.datetime.now(dt.UTC)
        for path in changed:
            self._write_authority(path, (*known, *added), left)
        self._own = _read_certificate(self.certificate)
        return changed

    def check_names(self, names: Sequence[str]) -> None:
        """Raise InvalidConfig if clients would refuse a certificate of this authority with these names."""
        known = self.scopes
        for name in names:
            if _is_address(name) and not _is_within(ip_network(name), known):
                reason = (
                    "is outside of the networks that the authority signs for; use a private address, or"
                    f" first run: millpond init --renew --allow {_network_around(name)}"
                )
                raise InvalidConfig(key=name, reason=reason)
            if not _is_address(name) and not _is_within(name.lower(), known):
                reason = (
                    "is outside of the names that the authority signs for; use a private address or a name"
                    " that ends in .internal, or first run: millpond init --renew --allow DOMAIN"
                )
                raise InvalidConfig(key=name, reason=reason)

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
        # Under name constraints, gRPC refuses a certificate without any alternative name.
        alternatives = x509.SubjectAlternativeName([x509.UniformResourceIdentifier("urn:millpond:client")])
        return self._issue((name,), [ExtendedKeyUsageOID.CLIENT_AUTH], days, alternatives)

    def _write_authority(self, path: Path, scopes: Sequence[Scope], life: dt.timedelta) -> None:
        """Write a certificate of the CA. The key is written first, so no certificate exists without it."""
        key_path = self._directory / f"{CA}.key"
        key = _read_key(key_path) if key_path.exists() else _create_key_file(key_path)
        name = _x509_name("millpond private authority")
        builder = (
            _certificate_builder(name, name, key, life)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs=True), critical=True)
        )
        permitted = [
            x509.DNSName(scope) if isinstance(scope, str) else x509.IPAddress(scope)
            for scope in dict.fromkeys(scopes)
            if isinstance(scope, str) or path == self.for_browsers
        ]
        if permitted:
            builder = builder.add_extension(x509.NameConstraints(permitted, None), critical=True)
        _write_certificate(path, builder.sign(key, hashes.SHA256()))

    def _issue(
        self,
        names: tuple[str, ...],
        uses: list[x509.ObjectIdentifier],
        days: int,
        alternatives: x509.SubjectAlternativeName,
    ) -> Issued:
        stem = names[0].replace("*", "any").replace(":", "_")
        if _FILE_NAME.fullmatch(stem) is None or stem in (CA, FOR_BROWSERS):
            raise InvalidConfig(
                key=names[0], reason="cannot be the name of a file; choose another first name"
            )
        path = self._directory / f"{stem}.crt"
        key_path = self._directory / f"{stem}.key"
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
            .add_extension(alternatives, critical=False)
        )
        made = builder.sign(self._key, hashes.SHA256())
        _write_certificate(path, made)
        return Issued(path, key_path, names, made.not_valid_after_utc)


def scopes_for(names: Sequence[str]) -> list[Scope]:
    """Return name constraints that admit these machines, and those that are likely to be added to them.
    Raises InvalidConfig.
    """
    scopes: list[Scope] = [*PRIVATE_DOMAINS, *map(ip_network, PRIVATE_NETWORKS)]
    for name in names:
        if _is_address(name):
            if not _is_within(ip_network(name), scopes):
                scopes.append(_network_around(name))
            continue
        first, dot, parent = name.partition(".")
        if first == "*" or ("." in parent and not _PUBLIC_SUFFIX.fullmatch(parent)):
            scopes.append(parent)
            continue
        scopes.append(name)
        stem = first.rstrip("0123456789")
        if stem != first:
            width = len(first) - len(stem)
            scopes += [f"{stem}{number:0{width}}{dot}{parent}" for number in range(NUMBER_MAX + 1)]
    return scopes


def checked_scope(text: str) -> Scope:
    """Return a domain, address or network that a user has typed. Raises InvalidConfig."""
    with suppress(ValueError):
        return ip_network(text, strict=False)
    domain = text.lower().removeprefix("*.")
    if _HOST.fullmatch(domain) is None:
        raise InvalidConfig(key=text, reason="is neither a domain nor a network such as 203.0.113.0/24")
    return domain


def _scopes_of(certificate: x509.Certificate) -> tuple[Scope, ...]:
    try:
        found = certificate.extensions.get_extension_for_class(x509.NameConstraints).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(each.value for each in found.permitted_subtrees or () if isinstance(each.value, Scope))


def _is_within(scope: Scope, known: Sequence[Scope]) -> bool:
    """Whether the `known` constraints admit all of `scope`. As in X.509, domains are unconstrained if `known`
    has no domain, and likewise networks.
    """
    if isinstance(scope, str):
        domains = [each for each in known if isinstance(each, str)]
        return not domains or any(f".{scope}".endswith(f".{domain}") for domain in domains)
    networks = [each for each in known if not isinstance(each, str)]
    return not networks or any(scope[0] in network and scope[-1] in network for network in networks)


def _is_address(name: str) -> bool:
    """Whether `name` is an IP address. Raises InvalidConfig if it is not a host name either."""
    return isinstance(_alternative_name(name), x509.IPAddress)


def _network_around(address: str) -> Network:
    return ip_network((address, NEIGHBOUR_BITS[ip_address(address).version]), strict=False)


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
