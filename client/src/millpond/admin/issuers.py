"""The `client.admin` methods for issuers: the identity providers whose tokens the cluster accepts."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

from millpond._transport.admin import access as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.durations import Duration


@dataclass(frozen=True, kw_only=True)
class IssuerListing:
    """An identity provider whose tokens the cluster accepts, and the state of its signing keys.

    The fields from `name` to `match_client_id` are the settings given to `IssuerAdmin.add_issuer`.
    """

    name: str
    url: str
    audience: str
    name_claim: str
    groups_claim: str
    ca: str
    kubernetes: bool
    no_console: bool
    match_client_id: bool = False
    keys: int
    """The number of the provider's signing keys that the cluster has."""
    fetched: datetime | None
    """When those keys were fetched, or None if there are none."""
    error: str
    """Why the latest fetch failed. Empty if it did not fail."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return asdict(self) | {"fetched": self.fetched and self.fetched.isoformat()}


class IssuerAdmin:
    """The `client.admin` methods that manage issuers: identity providers whose tokens the cluster accepts.

    Every call takes a `timeout` in seconds, where None means the client's timeout.
    """

    _connection: Connection

    async def add_issuer(
        self,
        name: str,
        url: str = "",
        *,
        audience: str,
        name_claim: str = "sub",
        groups_claim: str = "",
        ca: str = "",
        kubernetes: bool = False,
        no_console: bool = False,
        match_client_id: bool = False,
        replace: bool = False,
        check: bool = True,
        timeout: Duration | None = None,
    ) -> None:
        """Accept the JWTs that an identity provider signs for an audience.

        A token's principal is the issuer's name, a colon and the value of the `name_claim`, such as
        `corp:ann`. Each entry of the `groups_claim` becomes a group named `NAME:group:ENTRY`. Principals and
        groups have no permissions until a rule or role names them.

        Args:
            name: The issuer's name: up to 40 of the characters `a-z 0-9 -`, starting with a letter.
            url: The provider's URL, exactly as in its tokens' `iss` claim. It must use HTTPS, except on
                loopback. Leave it empty with `kubernetes`.
            audience: The audience that tokens must be issued for, in their `aud` claim.
            name_claim: The claim that holds the principal's name.
            groups_claim: The claim that lists the principal's groups. Empty means no groups.
            ca: The CA certificate used to verify the provider, as PEM text rather than a path. Empty uses the
                brokers' system trust store.
            kubernetes: Use the Kubernetes cluster in which the brokers run as the provider.
            no_console: Do not offer this issuer for signing in to the console.
            match_client_id: Accept a token without an `aud` claim if its `client_id` equals `audience`.
            replace: Overwrite an existing issuer that has this name and different settings.
            check: Fetch the provider's keys now, and reject the issuer if that fails.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: A setting is invalid, the keys cannot be fetched and `check` is true, or the
                issuer exists with different settings and `replace` is false.
        """
        settings = {
            "name": name,
            "url": url,
            "audience": audience,
            "name_claim": name_claim,
            "groups_claim": groups_claim,
            "ca": ca,
            "kubernetes": kubernetes,
            "no_console": no_console,
            "match_client_id": match_client_id,
        }
        deadline = self._connection.deadline(timeout)
        await calls.set_issuer(self._connection, settings, deadline, replace=replace, check=check)

    async def list_issuers(self, *, timeout: Duration | None = None) -> list[IssuerListing]:
        """List all issuers, sorted by name."""
        return [
            IssuerListing(
                **{name: getattr(each.settings, name) for name in each.settings.DESCRIPTOR.fields_by_name},
                keys=each.keys,
                fetched=datetime.fromtimestamp(each.fetched_ms / 1000, UTC) if each.keys else None,
                error=each.error,
            )
            for each in await calls.list_issuers(self._connection, self._connection.deadline(timeout))
        ]

    async def remove_issuer(self, name: str, *, timeout: Duration | None = None) -> None:
        """Remove an issuer, and close the connections and console sessions that it authenticated.

        The access rules for its principals are kept.

        Args:
            name: The name of an existing issuer.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The issuer does not exist.
        """
        await calls.remove_issuer(self._connection, name, self._connection.deadline(timeout))
