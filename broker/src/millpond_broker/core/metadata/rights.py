"""The handlers of commands about rules, roles, tenants and quotas. `core.access.changes` has the checks."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from millpond_broker.core.access import changes
from millpond_broker.core.access.rules import TENANT, Rights, Rule
from millpond_broker.core.metadata.commands import ChangeMembers, ChangeQuota, ChangeRules, RuleTexts
from millpond_broker.core.metadata.credentials import with_withdrawal_recorded
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.stored_levels import (
    DEVICES_LEVEL,
    GROUP_NAMES_LEVEL,
    OWN_RIGHTS_LEVEL,
    VIEW_LEVEL,
)


def change_rules(image: MetadataImage, _index: int, command: ChangeRules) -> tuple[MetadataImage, Applied]:
    """Add and remove rules, all or none."""
    rights = changes.with_rules(
        image.access.rights,
        _parse_rules(command.added, image.feature_level),
        _parse_rules(command.removed, image.feature_level),
        any_group_name=image.feature_level >= GROUP_NAMES_LEVEL,
    )
    return _with_rights(image, rights, removes=bool(command.removed)), Applied()


def change_members(
    image: MetadataImage, _index: int, command: ChangeMembers
) -> tuple[MetadataImage, Applied]:
    """Add and remove members of a role or tenant, all or none.

    A principal that leaves a tenant loses all of its own rights. The command is refused while such a
    principal can sign in, and would gain rights by leaving.
    """
    access = image.access
    rights = changes.with_members(access.rights, command.party, command.added, command.removed)
    leavers = set(command.removed) - set(command.added)
    ends_own_rights = command.party.startswith(TENANT) and image.feature_level >= OWN_RIGHTS_LEVEL
    if leavers and ends_own_rights:
        with_tokens = (token.name for token in access.tokens.values() if not token.issuer)
        with_credentials = leavers & {*access.users, *with_tokens}
        if with_credentials:
            changes.check_may_leave_tenant(access.rights, min(with_credentials))
        rights = changes.without_grants(rights, leavers)
    return _with_rights(image, rights, removes=bool(leavers)), Applied()


def change_quota(image: MetadataImage, _index: int, command: ChangeQuota) -> tuple[MetadataImage, Applied]:
    """Change limits of a principal or tenant, all or none."""
    rights = changes.with_quota(image.access.rights, command.subject, command.set, command.unset)
    return _with_rights(image, rights), Applied()


def _parse_rules(rules: Iterable[RuleTexts], level: int) -> list[Rule]:
    knows_mqtt = level >= DEVICES_LEVEL
    knows_view = level >= VIEW_LEVEL
    return [changes.parse_rule(*texts, knows_mqtt=knows_mqtt, knows_view=knows_view) for texts in rules]


def _with_rights(image: MetadataImage, rights: Rights, *, removes: bool = False) -> MetadataImage:
    if rights == image.access.rights:
        return image
    image = replace(image, access=replace(image.access, rights=rights))
    return with_withdrawal_recorded(image) if removes else image
