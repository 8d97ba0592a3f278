"""A stored command is replayed with the topic settings of its feature level."""

import pytest

from millpond.errors import InvalidConfig
from millpond_broker.core.metadata.stored_levels import KEYS_LEVEL
from millpond_broker.core.metadata.topic_config import TopicConfig


def test_below_its_level_a_key_index_is_refused():
    with pytest.raises(InvalidConfig, match="unknown setting"):
        TopicConfig.parse({"key_index": "true"}, level=KEYS_LEVEL - 1)
