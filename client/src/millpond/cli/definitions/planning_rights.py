"""Plans the steps for members, rules and quotas.

The order matters. Principals join their tenants before they get rules, since the rules would otherwise reach
beyond the tenant for a moment. Rights are taken away last, so that a right which the file moves to a role is
never missing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from millpond._transport.admin import rights as calls
from millpond.cli.definitions import units
from millpond.cli.definitions.nodes import Mistake, Place
from millpond.cli.definitions.plan import Change, Plan, details_of, difference
from millpond.cli.definitions.reading import Definitions, Settings
from millpond.client import Client
from millpond_broker.core.access.rules import ROLE, TENANT, Rule, prefix_of
from millpond_broker.core.access.tenants import check_starts_empty
from millpond_broker.core.metadata import rights
from millpond_broker.core.metadata.commands import ChangeMembers, ChangeQuota, ChangeRules

T = TypeVar("T")

TOGETHER_MAX: Final = 200
"""The most rules or members in one call. This keeps the request far below the brokers' size limit."""


def plan_grants(plan: Plan, file: Definitions) -> None:
    """Add members and rules, and set quotas. Principals leave their tenants first, to be able to move."""
    _remove_members(plan, file, TENANT)
    _check_leavers(plan, file)
    for party, names in sorted(file.members.items(), key=lambda item: not item[0].startswith(TENANT)):
        there = {*plan.image.access.rights.members.get(party, ())}
        for part in _parts([name for name in names if name not in there]):
            _change_members(plan, names[part[0]], party, added=part)
    there_rules = {*plan.image.access.rights.rules}
    added = [rule for rule in file.rules if rule not in there_rules]
    access = plan.image.access
    alone = replace(plan.image, access=replace(access, rights=replace(access.rights, rules=())))
    count = len(plan.mistakes)
    # Each rule is tried alone, so that a refusal is reported at that rule's line.
    for rule in added:
        with plan.at(file.rules[rule]):
            rights.change_rules(alone, 0, ChangeRules(added=(rule,)))
    for rules in _parts(added) if len(plan.mistakes) == count else ():
        _change_rules(plan, file.rules[rules[0]], added=rules)
    for subject, settings in file.quotas.items():
        _set_quota(plan, subject, settings)


def plan_withdrawals(plan: Plan, file: Definitions) -> None:
    """Remove the quotas, the members of roles and the rules that the file lacks."""
    if place := file.sections.get("quotas"):
        for subject in plan.image.access.rights.quotas:
            if subject not in file.quotas and plan.removes("quota", f"of {subject}"):
                _set_quota(plan, subject, Settings(place, {}))
    _remove_members(plan, file, ROLE)
    if place := file.sections.get("rules"):
        others = (rule for rule in plan.image.access.rights.rules if rule not in file.rules)
        for rules in _parts([rule for rule in others if plan.removes("rule", str(rule))]):
            _change_rules(plan, place, removed=rules)


def _check_leavers(plan: Plan, file: Definitions) -> None:
    """Record a mistake where the file would widen the rights of a principal that leaves its tenant.

    Brokers take the rules and roles from a principal that leaves its tenant. If the principal joins no other
    tenant, the file must not grant them again: a line that meant the tenant's topics would then mean
    everyone's.
    """
    before = plan.before.image.access.rights
    now = plan.image.access.rights
    confined = {
        name
        for members in (now.members, file.members)
        for party, names in members.items()
        if party.startswith(TENANT)
        for name in names
    }
    left = {
        name: party
        for party, names in before.members.items()
        if party.startswith(TENANT)
        for name in names
        if name not in confined
    }
    kept = [
        (rule.subject, file.rules[rule])
        for rule in before.rules
        if rule.subject in left
        and rule in file.rules
        and not rule.name.startswith(prefix_of(left[rule.subject].removeprefix(TENANT)))
    ]
    for party, places in file.members.items():
        kept += [
            (name, places[name]) for name in before.members.get(party, ()) if name in left and name in places
        ]
    for name, place in kept:
        reason = f"{name} leaves {left[name]}, so this would reach beyond it; apply the file without it first"
        plan.mistakes.append(Mistake(place, reason))


def _parts(items: Sequence[T]) -> Iterator[tuple[T, ...]]:
    return (tuple(items[at : at + TOGETHER_MAX]) for at in range(0, len(items), TOGETHER_MAX))


def _remove_members(plan: Plan, file: Definitions, prefix: str) -> None:
    """Remove the members that the file lacks from the tenants or the roles, as `prefix` says."""
    if place := file.sections.get("members"):
        for party, names in plan.image.access.rights.members.items():
            others = (
                it for it in names if party.startswith(prefix) and it not in file.members.get(party, ())
            )
            for part in _parts([name for name in others if plan.removes("member", f"{name} of {party}")]):
                _change_members(plan, place, party, removed=part)


def _change_members(
    plan: Plan, place: Place, party: str, *, added: tuple[str, ...] = (), removed: tuple[str, ...] = ()
) -> None:
    async def send(client: Client) -> None:
        deadline = client.connection.deadline(None)
        await calls.change_members(
            client.connection, party, deadline, added=added, removed=removed, adopt=True
        )

    details = ("it loses its own rules and its roles",) if party.startswith(TENANT) else ()
    changes = [Change("create", "member", f"{name} of {party}") for name in added]
    changes += [Change("remove", "member", f"{name} of {party}", details) for name in removed]
    with plan.at(place):
        if added:  # the file's own topics are created first, and belong to the tenant
            check_starts_empty(plan.before.image, party)
        plan.add(
            place, changes, rights.change_members(plan.image, 0, ChangeMembers(party, added, removed)), send
        )


def _change_rules(
    plan: Plan, place: Place, *, added: tuple[Rule, ...] = (), removed: tuple[Rule, ...] = ()
) -> None:
    async def send(client: Client) -> None:
        new, old = ([calls.Rule(*map(str, rule)) for rule in rules] for rules in (added, removed))
        await calls.change_rules(client.connection, client.connection.deadline(None), added=new, removed=old)

    changes = [Change("create", "rule", str(rule)) for rule in added]
    changes += [Change("remove", "rule", str(rule)) for rule in removed]
    with plan.at(place):
        plan.add(place, changes, rights.change_rules(plan.image, 0, ChangeRules(added, removed)), send)


def _set_quota(plan: Plan, subject: str, settings: Settings) -> None:
    now = {limit: str(number) for limit, number in plan.image.access.rights.quotas.get(subject, {}).items()}
    wanted = plan.wanted(f"the quota of {subject}", now, settings.given, {})
    if wanted == now:
        return
    put, unset = difference(now, wanted)
    limits = {limit: int(text) for limit, text in put.items()}

    async def send(client: Client) -> None:
        deadline = client.connection.deadline(None)
        await calls.change_quota(client.connection, subject, deadline, limits=limits, unset=unset)

    change = Change(
        "remove" if not wanted else "change" if now else "create",
        "quota",
        f"of {subject}",
        details_of(
            now or None, wanted, lambda key, text: units.show_quota(key, int(text)) if text else "none"
        ),
    )
    with plan.at(settings.place, settings.given):
        command = ChangeQuota(subject, tuple(limits.items()), unset)
        plan.add(settings.place, [change], rights.change_quota(plan.image, 0, command), send)
