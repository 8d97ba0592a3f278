"""Writes objects as YAML documents in ASCII, on whose strings all readers agree."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any


def yaml_document(value: Mapping[str, object]) -> str:
    """Return the value as a YAML document that begins with `---`, so that several can be concatenated."""
    import yaml  # noqa: PLC0415 - only `-o yaml` pays for it

    plain = json.loads(json.dumps(value))  # without tuples, enums or shared objects
    return str(yaml.dump(plain, Dumper=_dumper(), explicit_start=True, sort_keys=False, width=1 << 20))


@cache
def _dumper() -> Any:
    import yaml  # noqa: PLC0415 - as above

    dumper: Any = type("Dumper", (getattr(yaml, "CSafeDumper", yaml.SafeDumper),), {})
    # Quote what only other versions of YAML read as a number or a boolean, such as 1e3, 0o17 and y.
    dumper.add_implicit_resolver("!ambiguous", re.compile(r"[-+.]*\d|[ynYN]$"), None)
    return dumper
