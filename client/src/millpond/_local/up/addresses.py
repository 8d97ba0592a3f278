"""Chooses the addresses for the brokers of `millpond up`, and checks that they are free."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from millpond._local.broker_config import Addresses, free_addresses
from millpond._local.ports import LOOPBACK, is_taken
from millpond._local.up.cluster_file import ClusterRecord
from millpond.wire.errors import InvalidConfig

PORTS_EACH: Final = 10
"""The distance between the first ports of two brokers. Each has ports for clients, for brokers and for HTTP.
"""
TRIES_MAX: Final = 5
"""How often free ports are chosen. A port that is free now may be the fixed port of a voter that is not
running yet.
"""

_OTHER_PORTS: Final = "choose other ports with --port (0 takes free ones)"
PURPOSES: Final[Mapping[str, str]] = {
    "client": "for clients",
    "peer": "for the other brokers",
    "http": "for HTTP",
}


def last_port(port: int, brokers: int) -> int:
    """The highest port that `brokers` brokers use."""
    return port + PORTS_EACH * (brokers - 1) + 2


def choose_addresses(port: int, record: ClusterRecord) -> list[Addresses]:
    """Choose the addresses of each broker, from `port` on, or free ones if that is 0.

    Voters keep the addresses by which the others know them. Raises InvalidConfig for an address that would be
    used twice.
    """
    twice: str | None = None
    for _ in range(TRIES_MAX):
        chosen = _consecutive_addresses(port, record.brokers) if port else free_addresses(record.brokers)
        for index, peer in enumerate(record.peers):
            chosen[index] = chosen[index]._replace(peer=peer)
        twice = _first_duplicate(chosen)
        if twice is None:
            return chosen
    assert twice is not None, "every attempt found a duplicate"
    raise InvalidConfig(
        key=twice,
        reason=f"is already the address of another voter, which cannot change; {_OTHER_PORTS}",
    )


def check_free(addresses: Sequence[Addresses], record: ClusterRecord) -> None:
    """Raise InvalidConfig for an address that is in use or cannot be used."""
    for address, number, purpose, is_kept in _addresses_with_roles(addresses, record):
        try:
            if not is_taken(address):
                continue
            why = "already in use"
        except OSError as error:
            why = f"cannot be used: {error.strerror}"
        if is_kept:
            what_to_do = (
                "stop the process that listens there. Brokers of this cluster always use that address among"
                " themselves, so a copy of its directory cannot run while the original does"
            )
        else:
            what_to_do = (
                "stop the process that listens there (another `millpond up`, or the Compose cluster?),"
                " or choose other ports with --port (0: free ones)"
            )
        raise InvalidConfig(key=address, reason=f"{why} (broker {number}, {PURPOSES[purpose]}); {what_to_do}")


def _consecutive_addresses(port: int, brokers: int) -> list[Addresses]:
    firsts = (port + PORTS_EACH * broker for broker in range(brokers))
    return [Addresses(*(f"{LOOPBACK}:{first + each}" for each in range(3))) for first in firsts]


def _first_duplicate(chosen: Sequence[Addresses]) -> str | None:
    seen: set[str] = set()
    for address in (address for own in chosen for address in own):
        if address in seen:
            return address
        seen.add(address)
    return None


def _addresses_with_roles(
    addresses: Sequence[Addresses], record: ClusterRecord
) -> Iterator[tuple[str, int, str, bool]]:
    """Yield each address with its broker, its purpose, and whether it is fixed."""
    for number, own in enumerate(addresses, 1):
        for purpose, address in own._asdict().items():
            if purpose == "peer" and record.brokers == 1:
                continue  # a single broker has no port for other brokers
            kept = purpose == "peer" and number <= len(record.peers)
            yield address, number, purpose, kept
