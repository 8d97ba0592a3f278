"""A key index waits until every broker has it."""

from __future__ import annotations

import pytest

from millpond._core.cluster_view import TopicView
from millpond._core.tables.keys.router import check_indexed
from millpond.errors import InvalidConfig, UnsupportedFormat
from millpond_broker.core.metadata.stored_levels import KEYS_LEVEL
from millpond_broker.core.metadata.topic_config import TopicConfig, texts_of


def test_below_its_level_the_setting_and_a_lazy_table_are_refused():
    with pytest.raises(InvalidConfig, match="unknown setting"):
        TopicConfig.parse({"key_index": "true"}, level=KEYS_LEVEL - 1)
    config = texts_of(TopicConfig(cleanup_policy="compact"), KEYS_LEVEL - 1)
    with pytest.raises(UnsupportedFormat, match="upgrade"):
        check_indexed(TopicView("t", b"id", (), 1, 1, config))
