"""Compares what a program declares with an existing topic (rule 81)."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from millpond.wire.errors import InvalidConfig
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.metadata.earlier_values import STATES, values_of, word_of
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.topic_config import TopicConfig, texts_of


def check_declared(topic: TopicImage, numbers: Mapping[str, int], config: Mapping[str, str]) -> None:
    """Raise InvalidConfig unless the topic has or has had every declared value. `numbers` has those of
    `partitions`, `replicas` and `min_insync` that were declared.
    """
    current = values_of(topic) | {"partitions": str(len(topic.partitions))}
    parsed = texts_of(TopicConfig.parse(config), FEATURE_LEVEL)  # each value in its one spelling
    declared = {key: str(number) for key, number in numbers.items()}
    declared |= {key: parsed.get(key, config[key]) for key in sorted(config) if not key.startswith(STATES)}
    if numbers.get("partitions", 0) <= len(topic.partitions):
        declared.pop("partitions", None)
    earlier = dict(topic.config_set).get(EARLIER_NOTE, "").split()
    unmet = {
        key: text
        for key, text in declared.items()
        if text != current.get(key) and word_of(key, text) not in earlier
    }
    if not unmet:
        return
    options = [
        f"--{key.replace('_', '-')} {text}" if key in numbers else f"--config {shlex.quote(f'{key}={text}')}"
        for key, text in unmet.items()
    ]
    remedy = f"to change the topic: millpond topic alter {topic.name} {' '.join(options)}"
    if unmet.get("cleanup_policy", "delete") != "delete":
        remedy = f"if only each key's latest record should stay, which cannot be undone, {remedy}"
    adds_to_compacted = "partitions" in unmet and topic.config.cleanup_policy != "delete"
    if "flush" in unmet or unmet.get("cleanup_policy") == "delete" or adds_to_compacted:
        remedy = "an existing topic cannot be changed in that way, so create one with another name"
    found = ", ".join(f"{key}={current.get(key, '')}" for key in unmet)
    raise InvalidConfig(
        key=next(iter(unmet)),
        reason=f"topic {topic.name!r} exists with {found}, but this program declares"
        f" {', '.join(unmet.values())}. Update the program; or {remedy}",
    )
