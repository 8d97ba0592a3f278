"""The JSON type of each setting of a queue, for validation in `http.routes.queues` and
`mqtt.queues.settings`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from millpond.gateways import QUEUE_SETTINGS

_Number = Annotated[float, Meta(ge=0, le=1e9)]
_BY_KIND: Final[Mapping[str, Any]] = {
    "waits": list[_Number] | Annotated[int, Meta(ge=0, le=200)],
    "seconds": _Number,
    "count": Annotated[int, Meta(ge=0)],
    "number": _Number,
    "flag": bool,
    "text": str,
}
JSON_TYPES: Final[Mapping[str, Any]] = {
    name: Literal[each.choices] if each.choices else _BY_KIND[each.kind]
    for name, each in QUEUE_SETTINGS.items()
}
"""For each setting's name, the type against which msgspec checks a value."""

MQTT_CATALOG: Final = "mqtt.queues"
"""The compacted topic with the settings of the queues that were created over MQTT."""
