"""Parses the file into `Definitions`, and finds all the mistakes that can be found without a cluster.

JSON is read too. YAML's anchors and `<<` work, and top-level keys that begin with `x-` can hold anchors.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

import yaml

from millpond._core.admin.queue_settings import QUEUE_SETTINGS
from millpond._transport.admin.rights import rule_of
from millpond.cli.definitions import units
from millpond.cli.definitions.nodes import Mistake, Place, Unreadable, Value, Walker, document_of
from millpond.wire.names import check_group_name, check_topic_name
from millpond.wire.origins import is_managed_setting
from millpond_broker.core.access import changes
from millpond_broker.core.access.credentials import IssuerSettings
from millpond_broker.core.access.issuers import check_settings
from millpond_broker.core.access.limits import LIMITS
from millpond_broker.core.access.rules import GRANTED, NO_RIGHTS, Rule
from millpond_broker.core.metadata.topic_config import NOTE, TopicConfig
from millpond_broker.core.queues.settings import DEFAULTS, changed

SECTIONS: Final = ("topics", "queue_defaults", "issuers", "members", "rules", "quotas")
NUMBERS: Final = ("partitions", "replicas", "min_insync")
DEAD_LETTER_SETTINGS: Final = ("retention_ms", "retention_bytes")
SECRET_SETTINGS: Final = ("webhook", "webhook_secret")
"""The address of a webhook counts as a secret, because often nothing else is needed to call the webhook."""
ISSUER_DEFAULTS: Final = {each.name: each.default for each in fields(IssuerSettings) if each.name != "name"}
DEFAULT: Final = "default"
"""The value that resets a setting."""

_TOPIC_SETTINGS: Final = tuple(each.name for each in fields(TopicConfig))
_VARIABLE: Final = re.compile(r"\$([A-Za-z_][A-Za-z0-9_]*)|\$\{([A-Za-z_][A-Za-z0-9_]*)\}")


class Given(NamedTuple):
    """A setting that the file gives.

    `text` is the value in the form that brokers take, or None to reset the setting. If the value is to come
    from an environment variable that is not set, `missing` is the variable's name.
    """

    place: Place
    text: str | None
    missing: str = ""


class Settings(NamedTuple):
    """The settings of one queue, quota, pattern of queue defaults, or topic's dead letters."""

    place: Place
    given: Mapping[str, Given]


class Topic(NamedTuple):
    """A topic's entry in the file. `numbers` has those keys of `NUMBERS` that the file gives."""

    place: Place
    numbers: Mapping[str, Given]
    config: Mapping[str, Given]
    dead_letters: Settings
    queues: Mapping[str, Settings]


class Issuer(NamedTuple):
    """An issuer's entry in the file."""

    place: Place
    settings: IssuerSettings


@dataclass
class Definitions:
    """What a file says. `sections` has the place of each section that is present, even if it is empty."""

    sections: dict[str, Place] = field(default_factory=dict)
    topics: dict[str, Topic] = field(default_factory=dict)
    queue_defaults: dict[str, Settings] = field(default_factory=dict)
    issuers: dict[str, Issuer] = field(default_factory=dict)
    members: dict[str, dict[str, Place]] = field(default_factory=dict)
    rules: dict[Rule, Place] = field(default_factory=dict)
    quotas: dict[str, Settings] = field(default_factory=dict)


def read(text: str, environment: Mapping[str, str]) -> tuple[Definitions, list[Mistake]]:
    """Return what the file says, and its mistakes. `environment` has the variables that it may name."""
    reader = _Reader(environment)
    try:
        reader.read(document_of(text))
    except Unreadable as error:
        reader.mistakes.append(error.mistake)
    except RecursionError:
        return Definitions(), [Mistake(Place(1), "has a mapping that merges itself")]
    return reader.found, reader.mistakes


class _Reader(Walker):
    def __init__(self, environment: Mapping[str, str]) -> None:
        super().__init__()
        self._environment = environment
        self.found = Definitions()

    def read(self, document: Value) -> None:
        readers = (self._topic, self._queue_defaults, self._issuer, self._members, self._rules, self._quota)
        for section, value in self.entries(document).items():
            if section in SECTIONS:
                self.found.sections[section] = value.place
                for name, each in self.entries(value).items():
                    with self.at(each.place):
                        readers[SECTIONS.index(section)](name, each)
            elif not section.startswith("x-"):  # top-level keys x-… are ignored, and can hold YAML anchors
                self.refuse_unknown(value.place, SECTIONS)

    def _settings(
        self, value: Value, known: Collection[str] | None, parse: Callable[[str, Value], Given]
    ) -> Settings:
        given = {}
        for key, each in self.entries(value, known).items():
            with self.at(each.place):
                given[key] = parse(key, each)
        return Settings(value.place, given)

    def _topic(self, name: str, value: Value) -> None:
        known = (*NUMBERS, "config", "dead_letters", "queues")
        parts = self.entries(value)
        numbers = {}
        for key, each in parts.items():
            with self.at(each.place):
                if key in NUMBERS:
                    numbers[key] = Given(each.place, units.parse_whole(self.text(each)))
                elif key in _TOPIC_SETTINGS:
                    raise ValueError("belongs below `config:`")
                elif key not in known:
                    self.refuse_unknown(each.place, known)
        nothing = Value(value.place, yaml.MappingNode("", []))
        queues = {}
        for group, each in self.entries(parts.get("queues", nothing)).items():
            with self.at(each.place):
                queues[group] = self._settings(each, QUEUE_SETTINGS, self._queue_setting)
                check_group_name(group)
        config = self._settings(parts.get("config", nothing), None, self._topic_setting)
        dead = self._settings(parts.get("dead_letters", nothing), DEAD_LETTER_SETTINGS, self._topic_setting)
        self.found.topics[name] = Topic(value.place, numbers, config.given, dead, queues)
        check_topic_name(name)

    def _topic_setting(self, key: str, value: Value) -> Given:
        if is_managed_setting(key):
            raise ValueError("is set by brokers or gateways; leave it out")
        text = self.text(value)
        if not key.startswith(NOTE):
            if key in _TOPIC_SETTINGS and text == DEFAULT:
                return Given(value.place, None)
            text = units.parse_topic_setting(key, text) if key in _TOPIC_SETTINGS else text
        TopicConfig.parse({key: text})
        return Given(value.place, text)

    def _queue_setting(self, key: str, value: Value) -> Given:
        if QUEUE_SETTINGS[key].kind == "waits" and value.node.value != DEFAULT:
            if not isinstance(value.node, yaml.SequenceNode):
                raise ValueError("takes the wait before each retry, such as [5s, 1m, 1h], or [] for none")
            text = ",".join(units.parse_seconds(self.text(each)) for each in self.items(value, ""))
        elif (text := self.text(value)) == DEFAULT:
            return Given(value.place, None)
        elif key in SECRET_SETTINGS and (variable := _VARIABLE.fullmatch(text)):
            name = variable[1] or variable[2]
            if not (text := self._environment.get(name, "").strip()):
                return Given(value.place, None, missing=name)
        elif key == "webhook_secret":
            raise ValueError("does not belong in this file; write $NAME, and set that environment variable")
        else:
            text = units.parse_queue_setting(key, text)
        changed(DEFAULTS, ((key, text),))
        return Given(value.place, text)

    def _queue_defaults(self, pattern: str, value: Value) -> None:
        self.found.queue_defaults[pattern] = self._settings(value, QUEUE_SETTINGS, self._queue_setting)

    def _issuer(self, name: str, value: Value) -> None:
        mistakes_before = len(self.mistakes)
        given: dict[str, Any] = {}
        for key, each in self.entries(value, ISSUER_DEFAULTS).items():
            with self.at(each.place):
                text = self.text(each)
                given[key] = units.parse_flag(text) if ISSUER_DEFAULTS[key] is False else text
        if len(self.mistakes) == mistakes_before:
            settings = IssuerSettings(name=name, **given)
            check_settings(settings, {})
            self.found.issuers[name] = Issuer(value.place, settings)

    def _members(self, party: str, value: Value) -> None:
        changes.with_members(NO_RIGHTS, party, (), ())
        members = self.found.members[party] = {}
        for each in self.items(value, "[anna, bob]"):
            with self.at(each.place):
                changes.with_members(NO_RIGHTS, party, (name := self.text(each),), ())
                members[name] = each.place

    def _rules(self, subject: str, value: Value) -> None:
        for each in self.items(value, '["read topic:orders"]'):
            with self.at(each.place):
                text = self.text(each) if isinstance(each.node, yaml.ScalarNode) else ""
                operation, _, resource = text.partition(" ")
                if not resource:
                    raise ValueError("a rule is a right and a resource, such as: read topic:orders")
                if operation not in GRANTED:
                    close = get_close_matches(operation, GRANTED, n=1)
                    advice = f"did you mean {close[0]}?" if close else f"use {', '.join(GRANTED)}"
                    raise ValueError(f"{operation!r} is not a right; {advice}")
                rule = changes.parse_rule(*rule_of(subject, operation, resource.lstrip()))
                changes.check_rule(rule)
                self.found.rules[rule] = each.place

    def _quota(self, subject: str, value: Value) -> None:
        def parse(limit: str, each: Value) -> Given:
            if (text := self.text(each)) in (DEFAULT, "none"):
                return Given(each.place, None)
            text = units.parse_quota(limit, text)
            changes.with_quota(NO_RIGHTS, subject, ((limit, int(text)),), ())
            return Given(each.place, text)

        changes.with_quota(NO_RIGHTS, subject, (), ())
        self.found.quotas[subject] = self._settings(value, LIMITS, parse)
