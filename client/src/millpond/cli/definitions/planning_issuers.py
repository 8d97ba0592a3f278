"""Plans the steps for issuers. They come last, so that a new issuer's principals meet the final rights."""

from __future__ import annotations

import hashlib
from dataclasses import asdict

from millpond.cli.definitions.nodes import Place
from millpond.cli.definitions.plan import Change, Plan, details_of
from millpond.cli.definitions.reading import DEFAULT, Definitions
from millpond.cli.definitions.state import issuer_settings
from millpond.client import Client
from millpond_broker.core.access.credentials import IssuerSettings
from millpond_broker.core.access.issuers import check_settings
from millpond_broker.core.metadata import issuers
from millpond_broker.core.metadata.commands import RemoveIssuer, SetIssuer


def plan_issuers(plan: Plan, file: Definitions) -> None:
    """Remove issuers and then set the file's, so that a provider can get another name."""
    if place := file.sections.get("issuers"):
        for name in plan.image.access.issuers:
            if name not in file.issuers and plan.removes("issuer", name):
                _remove(plan, place, name)
    for issuer in file.issuers.values():
        with plan.at(issuer.place):
            _set(plan, issuer.place, issuer.settings)


def _remove(plan: Plan, place: Place, name: str) -> None:
    tried = issuers.remove_issuer(plan.image, 0, RemoveIssuer(name))
    plan.add(place, [Change("remove", "issuer", name)], tried, lambda it: it.admin.remove_issuer(name))


def _set(plan: Plan, place: Place, settings: IssuerSettings) -> None:
    present = plan.image.access.issuers.get(settings.name)
    now = None if present is None else _shown(present.settings)
    if now == _shown(settings):
        return
    check_settings(settings, plan.image.access.issuers)

    async def send(client: Client) -> None:
        # Brokers may get their service account's token only by a rollout that has just begun.
        await client.admin.add_issuer(**asdict(settings), replace=True, check=not settings.kubernetes)

    details = details_of(now, _shown(settings), lambda _, text: text or DEFAULT)
    change = Change("create" if now is None else "change", "issuer", settings.name, details)
    plan.add(place, [change], issuers.set_issuer(plan.image, 0, SetIssuer(settings)), send)


def _shown(settings: IssuerSettings) -> dict[str, str]:
    texts = {key: "true" if value is True else value for key, value in issuer_settings(settings).items()}
    if settings.ca:
        digest = hashlib.sha256("".join(settings.ca.split()).encode()).hexdigest()
        texts["ca"] = f"text with the checksum {digest[:16]}"
    return texts
