"""Gives the build the package's extras, which stand in pyproject.toml.

`all` leaves out the Kafka gateway where its libraries would need a compiler. A marker in a requirement cannot
say that, since none tells Alpine from other Linux.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from hatchling.metadata.plugin.interface import MetadataHookInterface
from packaging.tags import platform_tags

MACOS_MIN: Final = 15
"""The first version for which google-re2 has wheels on every Python."""


def has_kafka_wheels(platforms: Iterable[str]) -> bool:
    """Whether aiokafka and google-re2 have wheels for a system that takes these platform tags."""
    parts = [each.split("_") for each in platforms]
    if macos := [int(each[1]) for each in parts if each[0] == "macosx"]:
        return max(macos) >= MACOS_MIN
    return not any(each[0] == "musllinux" for each in parts)


class Extras(MetadataHookInterface):
    """Hatch finds this class by its base."""

    def update(self, metadata: dict[str, Any]) -> None:
        extras = dict(self.config["extras"])
        if not has_kafka_wheels(platform_tags()):
            extras["all"] = [each.replace(",kafka,", ",") for each in extras["all"]]
        metadata["optional-dependencies"] = extras
