"""Gives a standby the latest users, tokens, issuers, rules and quotas of its source (rule M3).

`_core.mirror.rights` decides. It runs beside the copying of moments, so that a revocation does not wait for a
long copy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from millpond._core.mirror.rights import Changes, Grant, changes_for, grants_in, protected_keys
from millpond._transport.backup import restoring, standby
from millpond._transport.backup.calls import read_metadata
from millpond._transport.connection.connection import Connection
from millpond.mirror._roles import EXPOSED, check_source, is_exposed
from millpond.mirror._staging import Staging, now_ms
from millpond.wire.errors import InvalidRequest

PASSES_MAX: Final = 3
"""A principal that changes its tenant takes two passes, and a third finds nothing left to do."""


async def follow_rights(
    source: Connection, target: Connection, staging: Staging, *, is_first: bool = False
) -> None:
    """Make the changes that the standby `target` needs now. Refusals become notes in the head.

    `is_first`: the caller may be an administrator that the standby has got since its first mirror began.
    Raises InvalidRequest if the source is secured and the standby is not.
    """
    head = staging.head
    stored = await read_metadata(source, source.deadline(None))
    check_source(head, stored.cluster)
    wanted = grants_in(stored.requests, now_ms())
    head.is_exposed = await is_exposed(source, target)
    if head.is_exposed:
        await staging.save()  # so that the standby's status says why the mirror has stopped
        raise InvalidRequest(reason=EXPOSED)
    if is_first:
        await _keep_caller(target, staging, wanted)
    notes: list[str] = []
    for _ in range(PASSES_MAX):
        present = grants_in((await read_metadata(target, target.deadline(None))).requests, now_ms())
        if head.administrators is None:
            head.administrators = await _administrators(target, present)
            await staging.save()
        administrators = head.administrators
        signing_in = {grant.subject for grant in wanted.values() if grant.is_credential}
        namesakes = [
            name
            for name in administrators
            if name in signing_in and not await standby.administers(source, name)
        ]
        changes = changes_for(
            wanted, present, administrators=administrators, copied=head.copied_grants, namesakes=namesakes
        )
        notes = changes.notes
        if not (changes.removed or changes.added):
            break
        await _note_copied(staging, present, changes)
        notes += await _change(target, present, changes)
    for note in notes:
        head.add_note(now_ms(), note)


async def _keep_caller(target: Connection, staging: Staging, wanted: Mapping[str, Grant]) -> None:
    """Count the caller among the standby's own administrators, unless it has its access from the source. It
    would otherwise remove its own access, which may be the last.
    """
    administrators = staging.head.administrators
    if administrators is None:
        return
    names = {name for name in await standby.own_subjects(target) if await standby.administers(target, name)}
    keeping_access = {*administrators, *(grant.subject for grant in wanted.values())}
    if names and names.isdisjoint(keeping_access):
        staging.head.administrators = sorted([*administrators, *names])
        await staging.save()


async def _administrators(target: Connection, present: Mapping[str, Grant]) -> list[str]:
    """Return the principals and groups that can administer a standby. Without security there are none."""
    own_name = await standby.own_name(target)
    if own_name is None:
        return []
    subjects = (grant.subject for grant in present.values() if grant.kind not in ("quotas", "issuers"))
    names = {own_name, *subjects}
    principals = sorted(name for name in names if name != "*" and not name.startswith(("role:", "tenant:")))
    return [name for name in principals if await standby.administers(target, name)]


async def _note_copied(staging: Staging, present: Mapping[str, Grant], changes: Changes) -> None:
    """Store which grants of the standby's administrators come from the source, before they are added."""
    head = staging.head
    after = {**present, **{grant.key: grant for grant in changes.added}}
    new = protected_keys(after, head.administrators or ()) - present.keys() - set(head.copied_grants)
    if new:
        head.copied_grants = sorted(new | (present.keys() & head.copied_grants))
        await staging.save()


async def _change(target: Connection, present: Mapping[str, Grant], changes: Changes) -> list[str]:
    """Make changes, and return what was refused."""
    refusals = [await standby.withdraw(target, grant.kind, grant.request) for grant in changes.removed]
    for grant in changes.added:
        fields: dict[str, object] = {}
        old = present.get(grant.key)
        if old is not None and grant.kind == "users":
            fields["exists"] = True
        elif old is not None and grant.kind == "issuers":
            fields["replace"] = True
        elif old is not None and grant.kind == "quotas":
            fields["unset"] = sorted(old.request["set"].keys() - grant.request["set"].keys())
        elif old is not None:
            refusals.append(await standby.withdraw(target, old.kind, old.request))
        refusals.append(await restoring.repeat(target, grant.kind, grant.request, now_ms(), **fields))
    return [f"a change of rights was refused: {refusal}" for refusal in refusals if refusal]
