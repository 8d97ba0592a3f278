"""The manual's tables for people who come from Kafka name commands, options and settings that exist."""

import re
import shlex
from pathlib import Path

import click
import pytest

from millpond.cli.app import root
from millpond.consumer import ConsumerOptions
from millpond.producer import ProducerOptions
from millpond_broker.config import BrokerConfig
from millpond_broker.core.metadata.topic_config import TopicConfig

PAGE = (Path(__file__).parents[4] / "docs/connect/from-kafka.md").read_text(encoding="utf-8")
SETTINGS = [
    row.split(" | ")[1] for row in PAGE.split("### Settings")[1].split("### Commands")[0].splitlines()[4:-1]
]
COMMANDS = re.findall(r"\| `millpond ([^`]+)` \|$", PAGE, re.MULTILINE)


@pytest.mark.parametrize("line", COMMANDS)
def test_every_documented_command_parses(line):
    command, context, words = (
        root,
        click.Context(root, info_name="millpond", **root.context_settings),
        shlex.split(line),
    )
    while isinstance(command, click.Group):
        name, command, words = command.resolve_command(context, words)
        context = click.Context(command, parent=context, info_name=name)
    command.make_context(context.info_name, words, parent=context.parent)


def test_every_documented_setting_exists():
    options = ProducerOptions.__annotations__ | ConsumerOptions.__annotations__
    topic, broker = TopicConfig.__annotations__, BrokerConfig.__annotations__
    for cell in SETTINGS:
        names = re.findall(r"`(?:broker\.)?([a-z_]+)(?:=[^`]*)?`", cell)
        known = topic if "topic setting" in cell else broker if "`broker." in cell else options
        assert set(names) <= set(known), cell
        assert names or "poll(" in cell or "--min-insync" in cell, cell
