"""Makes the whole plan, in the order in which it is carried out. Deletions and issuers come last."""

from __future__ import annotations

import logging
from collections.abc import Collection

from millpond.cli.definitions.nodes import Mistake, Place
from millpond.cli.definitions.plan import Allowed, Change, Plan
from millpond.cli.definitions.planning_issuers import plan_issuers
from millpond.cli.definitions.planning_queues import plan_defaults, plan_queue, set_defaults
from millpond.cli.definitions.planning_rights import plan_grants, plan_withdrawals
from millpond.cli.definitions.planning_topics import plan_dead_letters, plan_topic
from millpond.cli.definitions.reading import Definitions, Topic
from millpond.cli.definitions.state import fetch
from millpond.client import Client
from millpond_broker.core.access.issuers import is_local
from millpond_broker.core.access.rules import CLUSTER, Operation, Permissions, Rights
from millpond_broker.core.metadata.subjects import subject_warnings

_log = logging.getLogger("millpond")


async def make_plan(client: Client, file: Definitions, allowed: Allowed) -> Plan:
    """Compare the file with the cluster. This changes nothing. Raises what `fetch` raises."""
    plan = Plan(await fetch(client), allowed)
    has_queues = any(topic.queues for topic in file.topics.values())
    consumers = {each.group for each in await client.admin.list_groups()} if has_queues else set()
    _plan_defaults(plan, file)
    for name, topic in file.topics.items():
        _plan_topic(plan, name, topic, consumers)
    plan_grants(plan, file)
    if place := file.sections.get("topics"):
        _plan_deletions(plan, file, place)
    plan_withdrawals(plan, file)
    plan_issuers(plan, file)
    if plan.image.access != plan.before.image.access:
        await _check_own_right(client, plan, file)
        added = _added_subjects(plan.before.image.access.rights, plan.image.access.rights)
        for warning in subject_warnings(added, plan.image.access):
            _log.warning("%s", warning)
    return plan


def _added_subjects(before: Rights, after: Rights) -> set[str]:
    members = (set(names).difference(before.members.get(party, ())) for party, names in after.members.items())
    return {rule.subject for rule in set(after.rules).difference(before.rules)}.union(*members)


def _plan_defaults(plan: Plan, file: Definitions) -> None:
    for pattern, settings in file.queue_defaults.items():
        with plan.at(settings.place, settings.given):
            plan_defaults(plan, pattern, settings)
    if place := file.sections.get("queue_defaults"):
        for pattern in plan.image.queue_defaults:
            if pattern not in file.queue_defaults and plan.removes("queue defaults", pattern):
                set_defaults(plan, place, Change("remove", "queue defaults", pattern), {})


def _plan_topic(plan: Plan, name: str, topic: Topic, consumers: Collection[str]) -> None:
    with plan.at(topic.place, {**topic.numbers, **topic.config}):
        plan_topic(plan, name, topic)
    if name not in plan.image.topic_ids:
        return
    with plan.at(topic.dead_letters.place):
        plan_dead_letters(plan, name, topic.dead_letters)
    for group, settings in topic.queues.items():
        with plan.at(settings.place, settings.given):
            plan_queue(plan, name, group, settings, consumers)


def _plan_deletions(plan: Plan, file: Definitions, place: Place) -> None:
    def delete_topic(name: str) -> None:
        change = Change("delete", "topic", name, ("with its records, queues and dead letters",))
        plan.add(place, [change], (plan.image, None), lambda it: it.admin.delete_topic(name))

    def delete_queue(name: str, group: str) -> None:
        change = Change("delete", "queue", f"{group} of {name}", ("with its progress",))
        tried = plan.image, None
        plan.add(file.topics[name].place, [change], tried, lambda it: it.admin.delete_queue(name, group))

    image, managers = plan.before
    for name, topic_id in sorted(image.topic_ids.items()):
        if managers.of(name) is not None:
            continue
        if name not in file.topics:
            if plan.removes("topic", name, has_data=True):
                delete_topic(name)
            continue
        for group in sorted(image.topics[topic_id].queues.keys() - file.topics[name].queues.keys()):
            if managers.is_of_mqtt(name, group):
                continue
            if plan.removes("queue", f"{group} of {name}", has_data=True):
                delete_queue(name, group)


async def _check_own_right(client: Client, plan: Plan, file: Definitions) -> None:
    """Refuse a plan that would lock out its caller, who could neither finish nor undo it."""
    caller = await client.admin.identify()
    if not caller.secured:
        return
    issuers = plan.before.image.access.issuers
    issuer = caller.name.partition(":")[0]
    is_of_issuer = caller.kind == "token" and not is_local(caller.name, issuers)
    if is_of_issuer and plan.image.access.issuers.get(issuer) != issuers[issuer]:
        reason = f"{caller.name}, who applies this, has signed in with {issuer}; use a local token for this"
        plan.mistakes.append(Mistake(file.sections["issuers"], reason))
    rights = plan.image.access.rights
    permissions = Permissions(rights, caller.name, frozenset(caller.groups), is_local=not is_of_issuer)
    if rights == plan.before.image.access.rights or permissions.decide(Operation.ADMINISTER, CLUSTER).allowed:
        return
    access = await client.admin.test_access(caller.name, "administer", "cluster")
    is_named_in_settings = access.allowed and access.rule is None
    if not is_named_in_settings:
        reason = f"{caller.name}, who applies this, would lose the right to administer the cluster"
        plan.mistakes.append(Mistake(file.sections.get("rules") or file.sections["members"], reason))
