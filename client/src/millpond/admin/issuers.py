"""The methods of `client.admin` for issuers: the identity providers whose tokens the cluster accepts."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

from millpond._transport.admin import access as calls
from millpond._transport.connection import Connection
from millpond.wire.credentials import check_client_id_level
from millpond.wire.durations import Duration


@dataclass(frozen=True, kw_only=True)
class IssuerListing:
    """An issuer with the arguments of `add_issuer`. The cluster has `keys` of its keys, as of `fetched`.
    `error` says why the latest fetch has failed, if it has.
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
    fetched: datetime | None
    error: str

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return asdict(self) | {"fetched": self.fetched and self.fetched.isoformat()}


class IssuerAdmin:
    """Manages issuers. Every call takes a `timeout` in seconds."""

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
        """Accept the JWTs that the provider at `url` signs for `audience`. With `kubernetes`, the provider is
        the cluster in which the brokers run.

        A token's principal is `name`, a colon and its `name_claim`. Each entry of its `groups_claim` gives a
        group, `NAME:group:ENTRY`. Neither has any right until a rule or role names it. `ca` is the text of a
        PEM file, if the brokers' system does not trust the provider's certificate. With `no_console`, the
        console does not offer the issuer. With `match_client_id`, a token without an `aud` claim is accepted
        if its `client_id` equals `audience`.

        Raises InvalidRequest if the keys cannot be fetched, unless `check` is false; and if the issuer exists
        with other settings, unless `replace` is true.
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
        if match_client_id:
            check_client_id_level(self._connection.view.feature_level)
        deadline = self._connection.deadline(timeout)
        await calls.set_issuer(self._connection, settings, deadline, replace=replace, check=check)

    async def list_issuers(self, *, timeout: Duration | None = None) -> list[IssuerListing]:
        """List all issuers by name."""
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
        """Remove an issuer, and end its connections and console sessions. The rules for its principals stay.
        Raises InvalidRequest if there is no such issuer.
        """
        await calls.remove_issuer(self._connection, name, self._connection.deadline(timeout))
