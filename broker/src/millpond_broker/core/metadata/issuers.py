"""The handlers of commands about issuers and their sessions (rules A1 and A2).

None refuses. `access.issuers` checks a request before it proposes the command, and a command for an issuer
that has changed meanwhile has no effect.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from millpond_broker.core.access.changes import sorted_read_only
from millpond_broker.core.access.credentials import Issuer, IssuerSettings, Token
from millpond_broker.core.metadata.commands import AddSession, RemoveIssuer, RequestKeys, SetIssuer, StoreKeys
from millpond_broker.core.metadata.credentials import with_withdrawal_recorded
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.results import Applied

SESSIONS_OF_PERSON_MAX: Final = 20
SESSIONS_MAX: Final = 2000
"""Beyond either bound the oldest session ends, so that sessions leave room for other tokens."""


def set_issuer(image: MetadataImage, _index: int, command: SetIssuer) -> tuple[MetadataImage, Applied]:
    """Add an issuer. Changing one ends its sessions, but keeps its keys if the provider is the same."""
    settings = command.settings
    provider = command.provider
    known = image.access.issuers.get(settings.name)
    if known is not None and known.settings != settings:
        image = _without_issuer(image, settings.name)
    if provider is None and known is not None and known.settings.url == settings.url:
        provider = known.provider
    return _with_issuer(image, Issuer(settings, provider, is_requested=command.provider is None)), Applied()


def remove_issuer(image: MetadataImage, _index: int, command: RemoveIssuer) -> tuple[MetadataImage, Applied]:
    """Remove an issuer with its sessions."""
    return _without_issuer(image, command.name), Applied()


def request_keys(image: MetadataImage, _index: int, command: RequestKeys) -> tuple[MetadataImage, Applied]:
    """Note that a fetch is wanted, unless one was wanted in the last minute."""
    issuer = image.access.issuers.get(command.name)
    if issuer is not None and issuer.takes_request(command.now_ms):
        image = _with_issuer(image, replace(issuer, requested_ms=command.now_ms, is_requested=True))
    return image, Applied()


def store_keys(image: MetadataImage, _index: int, command: StoreKeys) -> tuple[MetadataImage, Applied]:
    """Store the result of a fetch. After a failure, the earlier keys stay."""
    if issuer := _issuer_with(image, command.settings):
        provider = command.provider or issuer.provider
        image = _with_issuer(
            image, replace(issuer, provider=provider, error=command.error, is_requested=False)
        )
    return image, Applied()


def add_session(image: MetadataImage, _index: int, command: AddSession) -> tuple[MetadataImage, Applied]:
    """Add a session, and remove those that have expired or are too many."""
    if _issuer_with(image, command.settings) is None:
        return image, Applied()
    tokens = {
        key: token
        for key, token in image.access.tokens.items()
        if not token.issuer or (token.expires_ms or 0) > command.created_ms
    }
    sessions = sorted((key for key in tokens if tokens[key].issuer), key=lambda key: tokens[key].created_ms)
    of_person = [key for key in sessions if tokens[key].name == command.name]
    if len(of_person) >= SESSIONS_OF_PERSON_MAX:
        del tokens[of_person[0]]
    elif len(sessions) >= SESSIONS_MAX:
        del tokens[sessions[0]]
    tokens[command.token_id] = Token(
        command.name, command.token_hash, command.created_ms, command.expires_ms, command.groups
    )
    return replace(image, access=replace(image.access, tokens=sorted_read_only(tokens))), Applied()


def _issuer_with(image: MetadataImage, settings: IssuerSettings) -> Issuer | None:
    issuer = image.access.issuers.get(settings.name)
    return issuer if issuer is not None and issuer.settings == settings else None


def _with_issuer(image: MetadataImage, issuer: Issuer) -> MetadataImage:
    issuers = sorted_read_only({**image.access.issuers, issuer.settings.name: issuer})
    return replace(image, access=replace(image.access, issuers=issuers))


def _without_issuer(image: MetadataImage, name: str) -> MetadataImage:
    access = image.access
    if name not in access.issuers:
        return image
    issuers = {key: issuer for key, issuer in access.issuers.items() if key != name}
    tokens = {key: token for key, token in access.tokens.items() if token.issuer != name}
    access = replace(access, issuers=sorted_read_only(issuers), tokens=sorted_read_only(tokens))
    return with_withdrawal_recorded(replace(image, access=access))
