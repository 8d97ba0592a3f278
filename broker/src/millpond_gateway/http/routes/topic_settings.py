"""Routes that describe the settings of topics, and what a new value would do."""

from __future__ import annotations

from typing import Annotated

import msgspec

from millpond.admin import TopicSetting
from millpond.errors import InvalidConfig
from millpond.gateways import count_deleted, find_topic, is_managed_setting, setting_in_words, typed_setting
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, TopicName


class OfTopic(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The topic whose settings are to be changed, if it exists."""

    topic: TopicName | None = None


class TopicSettings(msgspec.Struct, kw_only=True):
    """The keys of a topic's `config`. `fixed` has those of `topic` that people should not change."""

    settings: list[TopicSetting]
    fixed: list[str]


class Typed(OfTopic, kw_only=True, forbid_unknown_fields=True):
    """A value as a person has typed it. A duration needs its unit."""

    value: Annotated[str, msgspec.Meta(examples=["30d"])] = ""


class Parsed(msgspec.Struct, kw_only=True):
    """The `value` to put into `config`, and the same in `words`; or else a `problem`."""

    value: str = ""
    words: str = ""
    problem: str = ""
    deletes: Annotated[
        int | None, msgspec.Meta(description="The most messages that it deletes now. Null if unknown.")
    ] = 0


async def list_settings(gateway: Gateway, call: HttpCall) -> TopicSettings:
    """Describe the settings that topics can have, with their defaults."""
    client = await gateway.cluster.client()
    config = {} if call.query.topic is None else (await find_topic(client, call.query.topic)).config
    fixed = [key for key in config if key == "flush" or is_managed_setting(key)]
    return TopicSettings(settings=await client.admin.topic_settings(), fixed=fixed)


async def parse_setting(gateway: Gateway, call: HttpCall) -> Parsed:
    """Read a setting back in words, and count the messages that it would delete. This changes nothing."""
    wanted: Typed = call.query
    key = call.path.setting
    try:
        value = typed_setting(key, wanted.value.strip())
    except InvalidConfig as error:
        return Parsed(problem=error.reason)
    deletes: int | None = 0
    if wanted.topic is not None:
        deletes = await count_deleted(await gateway.cluster.client(), wanted.topic, key, value)
    return Parsed(value=value, words=setting_in_words(key, value), deletes=deletes)


OPERATIONS = (
    Operation(
        method="GET", path="/v1/topic-settings", run=list_settings, query=OfTopic, answer=TopicSettings
    ),
    Operation(
        method="GET", path="/v1/topic-settings/{setting}", run=parse_setting, query=Typed, answer=Parsed
    ),
)
