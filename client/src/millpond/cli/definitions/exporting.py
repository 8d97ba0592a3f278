"""Writes the YAML file for a cluster's set-up: sorted, without secrets, and without default values."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import yaml

from millpond.cli.definitions import units
from millpond.cli.definitions.reading import DEFAULT, SECRET_SETTINGS
from millpond.cli.definitions.state import (
    State,
    dead_letter_settings,
    issuer_settings,
    queue_settings,
    topic_settings,
)
from millpond_broker.core.access.rules import Resource
from millpond_broker.core.cluster.admin_requests import REPLICAS_DEFAULT_MAX
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.topic_config import NOTE
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings, new_settings

HEAD: Final = "# The set-up of a millpond cluster. Apply it with: millpond apply FILE\n"


class Exporter:
    """Builds the document. `variables` then has the environment variables that replace secrets in it."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.variables: list[str] = []

    def document(self) -> dict[str, Any]:
        """Return all sections, as plain values."""
        image, managers = self._state
        rights = image.access.rights
        rules: dict[str, list[str]] = {}
        for subject, operation, kind, name in rights.rules:
            rules.setdefault(subject, []).append(f"{operation} {Resource(kind, name)}")
        issuers = {name: issuer_settings(it.settings) for name, it in sorted(image.access.issuers.items())}
        return {
            "topics": {
                name: self._topic(image.topics[topic_id])
                for name, topic_id in sorted(image.topic_ids.items())
                if managers.of(name) is None
            },
            "queue_defaults": {
                pattern: self._queue(f"defaults {pattern}", image.queue_defaults[pattern], DEFAULTS)
                for pattern in sorted(image.queue_defaults)
            },
            # Left out if empty, since the chart rejects this section if its own values have issuers.
            **({"issuers": issuers} if issuers else {}),
            "members": {party: [*names] for party, names in sorted(rights.members.items())},
            "rules": rules,
            "quotas": {
                subject: {limit: units.show_quota(limit, limits[limit]) for limit in sorted(limits)}
                for subject, limits in sorted(rights.quotas.items())
            },
        }

    def _topic(self, topic: TopicImage) -> dict[str, Any]:
        """Return a topic's entry. The default number of replicas is left out, so that a file exported on a
        laptop also suits a cluster of three.
        """
        image = self._state.image
        found: dict[str, Any] = {"partitions": len(topic.partitions)}
        if topic.replicas != min(REPLICAS_DEFAULT_MAX, len(image.brokers)):
            found["replicas"] = topic.replicas
        if topic.min_insync != topic.replicas // 2 + 1:
            found["min_insync"] = topic.min_insync
        usual = new_settings(image.queue_defaults, topic.name)
        queues = {
            group: self._queue(f"{topic.name} {group}", topic.queues[group], usual)
            for group in sorted(topic.queues)
        }
        is_of_mqtt = self._state.managers.is_of_mqtt
        parts = {
            "config": _shown(topic_settings(topic.config, dict(topic.config_set))),
            "dead_letters": _shown(dead_letter_settings(self._state, topic.name)),
            "queues": {
                group: own for group, own in queues.items() if own or not is_of_mqtt(topic.name, group)
            },
        }
        return found | {key: part for key, part in parts.items() if part}

    def _queue(self, name: str, settings: QueueSettings, usual: QueueSettings) -> dict[str, Any]:
        """Return the settings of a queue that differ from `usual`, the ones that it would inherit."""
        own = queue_settings(settings)
        inherited = queue_settings(usual)
        found: dict[str, Any] = {}
        for key in sorted(own | inherited):
            if key not in own:
                found[key] = DEFAULT
            elif own[key] != inherited.get(key):
                is_secret = key in SECRET_SETTINGS
                found[key] = (
                    self._variable(key, name) if is_secret else units.show_queue_setting(key, own[key])
                )
        return found

    def _variable(self, key: str, name: str) -> str:
        """Return `$NAME`, a new environment variable for the secret setting `key` of the queue `name`."""
        variable = "_".join(re.findall(r"[A-Z0-9]+", f"{key} {name}".upper()))
        while variable in self.variables:  # the topics a.b and a-b, for example, give the same name
            variable += "_"
        self.variables.append(variable)
        return f"${variable}"


def _shown(texts: Mapping[str, str]) -> dict[str, units.Shown]:
    return {
        key: text if key.startswith(NOTE) else units.show_topic_setting(key, text)
        for key, text in texts.items()
    }


class _Dumper(yaml.SafeDumper):
    """Indents lists, puts the waits of retries on one line, and escapes all that is not printable."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, indentless=False)

    def write_double_quoted(self, text: str, split: bool = True) -> None:
        self.allow_unicode = text.isprintable()
        super().write_double_quoted(text, split)
        self.allow_unicode = True

    def represent_data(self, data: Any) -> yaml.Node:
        node: yaml.Node = super().represent_data(data)
        if isinstance(node, yaml.ScalarNode) and not node.value.isprintable():
            node.style = '"'
        elif isinstance(node, yaml.MappingNode):
            for key, value in node.value:
                if key.value == "retries" and isinstance(value, yaml.SequenceNode):
                    value.flow_style = True
                elif key.value == "ca" and isinstance(value, yaml.ScalarNode) and value.value.isascii():
                    value.style = "|"
        return node


def text_of_document(document: Mapping[str, Any]) -> str:
    """Return the document as YAML, with an empty line before each section."""
    sections = (
        yaml.dump({name: section}, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1 << 20)
        for name, section in document.items()
    )
    return "\n".join((HEAD, *sections))
