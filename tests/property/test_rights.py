"""Rights: what is allowed, compared with a model that goes through every rule word by word."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from millpond_broker.core.access.changes import sorted_read_only
from millpond_broker.core.access.rules import (
    GRANTED,
    Kind,
    Operation,
    Permissions,
    Resource,
    Rights,
    Rule,
    decide_access,
)

NAMES = st.sampled_from(["alice", "bob", "role:r", "*"])
WORDS = st.sampled_from(["", "a", "ab", "t.a", "t.ab", "t.", "t", "u.a"])
SUBJECTS = st.sampled_from(["alice", "bob", "*", "role:r", "role:s", "tenant:t", "tenant:u"])
RULES = st.builds(
    Rule,
    SUBJECTS,
    st.sampled_from(GRANTED),
    st.sampled_from(Kind),
    WORDS | WORDS.map(lambda name: name + "*"),
)
MEMBERS = st.fixed_dictionaries(
    {},
    optional={
        party: st.lists(st.sampled_from(["alice", "bob"]), min_size=1)
        for party in ("role:r", "role:s", "tenant:t")
    },
)
RIGHTS = st.builds(
    lambda rules, members: Rights(tuple(sorted(set(rules))), sorted_read_only(members)),
    st.lists(RULES, max_size=4),
    MEMBERS,
)
RESOURCES = st.builds(Resource, st.sampled_from(Kind), WORDS, st.lists(WORDS, max_size=2).map(tuple))


def is_allowed(rights: Rights, name: str, operation: Operation, resource: Resource) -> bool:
    """The model."""
    tenants = [
        party for party, members in rights.members.items() if party[:7] == "tenant:" and name in members
    ]
    for tenant in tenants:
        if resource.kind == "cluster" or not resource.name.startswith(tenant[7:] + "."):
            return False
    for subject, granted, kind, about in rights.rules:
        if subject.startswith(("role:", "tenant:")):
            if name not in rights.members.get(subject, ()):
                continue
        elif subject not in ("*", name):
            continue
        if kind == "cluster":
            if granted == "administer" or operation == "describe":
                return True
            if operation in ("view", "read") and resource.kind == "cluster":
                return True
            continue
        names = [resource.name, *resource.owners]
        is_about = about in names or (
            about.endswith("*") and any(each[: len(about) - 1] == about[:-1] for each in names)
        )
        if (
            kind == resource.kind
            and is_about
            and (
                granted in ("administer", operation)
                or operation == "describe"
                or (granted, operation) == ("read", "view")
            )
        ):
            return True
    return False


@given(RIGHTS, NAMES, st.sampled_from(Operation), RESOURCES)
@example(  # a certificate with such a common name
    Rights((Rule("role:r", Operation.READ, Kind.TOPIC, "a"),)),
    "role:r",
    Operation.READ,
    Resource(Kind.TOPIC, "a"),
)
def test_a_decision_is_that_of_the_model_and_names_a_rule_that_is_enough(rights, name, operation, resource):
    decision = decide_access(rights, name, operation, resource)
    assert decision.allowed == is_allowed(rights, name, operation, resource)
    if decision.rule is not None:
        alone = Rights((decision.rule,), rights.members)
        assert decide_access(alone, name, operation, resource) == decision
    else:
        assert decision.reason


@given(RIGHTS, RULES, NAMES, st.sampled_from(Operation), RESOURCES)
def test_another_rule_takes_nothing_away(rights, rule, name, operation, resource):
    more = Rights(tuple(sorted({*rights.rules, rule})), rights.members)
    assert (
        decide_access(more, name, operation, resource).allowed
        >= decide_access(rights, name, operation, resource).allowed
    )
    assert Permissions(more, name).rules >= Permissions(rights, name).rules
