"""Brokers that do not know the right `view` refuse it, and the client says what to do."""

import pytest

from millpond._transport.admin.rights import explaining_view
from millpond.errors import InvalidRequest
from millpond.wire.feature_levels import VIEW_LEVEL
from millpond_broker.core.access.changes import parse_rule


@pytest.mark.parametrize(
    ("level", "operation", "kind", "told"),
    [
        (VIEW_LEVEL - 1, "view", "topic", "once all brokers have been upgraded"),
        (VIEW_LEVEL - 1, "look", "topic", "no rule can allow 'look'"),
        (VIEW_LEVEL, "view", "table", "no rules for a 'table'"),
    ],
)
def test_only_that_refusal_hints_at_upgrading(level, operation, kind, told):
    with pytest.raises(InvalidRequest, match=told), explaining_view(level, [operation]):
        parse_rule("anna", operation, kind, "*", knows_view=level >= VIEW_LEVEL)
