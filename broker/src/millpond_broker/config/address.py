"""Addresses in the configuration: a host and a port."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from millpond.wire.addresses import join_address, split_address
from millpond.wire.errors import InvalidConfig

HOST_CHARACTERS_MAX: Final = 253  # of a domain name
LABEL_CHARACTERS_MAX: Final = 63  # of each dot-separated part of a domain name


class Address(NamedTuple):
    """A host and a port. In text, an IPv6 host is enclosed in brackets; `host` does not contain them."""

    host: str
    port: int

    def __str__(self) -> str:
        return join_address(*self)

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse host:port. Raises ValueError, whose text is meant to follow the quoted address: "is not
        host:port".
        """
        host, port = split_address(text)
        if ":" in host:
            if not (host.isprintable() and _is_ipv6(host)):  # an IPv6 zone may contain any character
                raise ValueError("has brackets that do not contain an IPv6 address")
        elif len(host) > HOST_CHARACTERS_MAX or not _is_valid_host_name(host):
            raise ValueError("has a host name that is not valid")
        return cls(host, port)

    @property
    def is_wildcard(self) -> bool:
        """Whether this is a wildcard address, which other machines cannot connect to."""
        try:
            return ip_address(self.host).is_unspecified
        except ValueError:
            return False

    @property
    def is_numeric(self) -> bool:
        """Whether the host is an IP address, and not a name."""
        try:
            ip_address(self.host)
        except ValueError:
            return False
        return True

    @property
    def is_local(self) -> bool:
        """Whether only programs on this machine can connect to it."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"


def listen_required(evidence: str) -> InvalidConfig:
    """Return the error for an unsecured broker that others may be unable to reach on the default address."""
    return InvalidConfig(
        key="broker.listen",
        reason=f"is required: an unsecured broker listens only on loopback by default, but {evidence}. Set it"
        ' to "127.0.0.1:7070" for this machine only, or to "0.0.0.0:7070" to let anyone who can reach this'
        " machine read and delete everything. Or set security.required",
    )


def require_local(last_address: str) -> None:
    """Raise InvalidConfig if a broker's last run advertised an address for other machines."""
    if not Address.parse(last_address).is_local:
        raise listen_required(f"its last run served clients at {last_address}")


def parse_shared_name(text: str) -> Address:
    """Parse the DNS name of `cluster.discovery`: host:port, or _service._tcp.host, which gives port 0.

    Raises ValueError as `Address.parse`.
    """
    service, _, host = text.partition("._tcp.")
    if service.startswith("_") and "." not in service and host:
        if len(text) > HOST_CHARACTERS_MAX or not _is_valid_host_name(text):
            raise ValueError("is not a name of SRV records, which has no port")
        return Address(host.removesuffix("."), 0)
    if ":" not in text:
        raise ValueError("is neither host:port nor _service._tcp.host")
    address = Address.parse(text)
    if address.is_numeric or not address.port:
        raise ValueError("needs a DNS name, and a port other than 0")
    return address._replace(host=address.host.removesuffix("."))


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def _is_valid_host_name(text: str) -> bool:
    # An empty or overlong label makes the resolver raise UnicodeError instead of OSError.
    labels = text.removesuffix(".").split(".")
    allowed = text.isascii() and all(c.isalnum() or c in "-._" for c in text)
    return allowed and all(0 < len(label) <= LABEL_CHARACTERS_MAX for label in labels)
