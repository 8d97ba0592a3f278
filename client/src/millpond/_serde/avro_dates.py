"""Keeps fastavro from writing a `datetime` as a `date`, which would drop its time of day."""

from __future__ import annotations

import json
from datetime import datetime, time
from functools import partial
from typing import Any, Final

_WHOLE_DATE: Final = "date without a time of day; pass .date()"
"""The logical type that stands for `date` while a value is written. Validation errors show it."""


def with_whole_dates(document: Any, writers: dict[str, Any]) -> Any:
    """Return a writer's schema in which a date accepts no time of day. A union then tries its next branch.

    `writers` are fastavro's converters for logical types. One is added.
    """
    writers[f"int-{_WHOLE_DATE}"] = partial(_days, writers["int-date"])
    return json.loads(
        json.dumps(document),
        object_hook=lambda it: it | {"logicalType": _WHOLE_DATE} if it.get("logicalType") == "date" else it,
    )


def _days(convert: Any, value: Any, schema: Any) -> Any:
    has_time = isinstance(value, datetime) and value.time() != time()
    return value if has_time else convert(value, schema)
