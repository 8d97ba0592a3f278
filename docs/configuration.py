"""Generates docs/reference/configuration.md from the dataclasses that define the settings: `make docs`."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

from millpond_broker import config
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.serving.docstrings import docstrings

PAGE = Path(__file__).with_name("reference") / "configuration.md"

HEAD = """# Configuration

Written by `make docs` from the code; change it there.

## Broker settings

A broker reads its settings from a TOML file, the environment, and flags. The environment overrides the file,
and flags override both. For example, to set `batch_bytes_max` in the `limits` section of the file:

```toml
[limits]
batch_bytes_max = 1_000_000
```

Or as an environment variable:

```
MILLPOND_LIMITS__BATCH_BYTES_MAX=1000000
```

`broker.id` and `broker.data_dir` are always required. In a multi-broker cluster, `cluster.voters` and
`cluster.secret_file` are required as well. A broker refuses to start if a section or key is unknown, a value
is out of range, or settings conflict; the error names the key. Times are in ms, sizes in bytes.

One setting is available only as an environment variable: `MILLPOND_HOLD_FEATURE_LEVEL`
[keeps an upgrade reversible](../operate/upgrades.md#try-a-release-before-you-commit-to-it).
"""

TOPIC_HEAD = """
## Topic settings

Pass topic settings to `millpond topic create --config k=v`, to `admin.create_topic(config={…})`, or to
the embedded queue, as in `embedded.open(path, config={"retention_bytes": 1 << 30})`. An invalid key or value
is rejected with an error that names it. Times are in ms, sizes in bytes; `-1` means no limit.
"""

TABLE_HEAD = """
| key | default | allowed | description |
|---|---|---|---|
"""

EMBEDDED = """
Keys prefixed with `note.`, such as `note.owner=billing`, store free-form annotations. A topic can have
64 notes of up to 256 characters.

The embedded queue keeps records forever by default (`retention_ms=-1`) and accepts `flush` as an argument to
`open`. It rejects notes, `catch_up_rate`, `compression`, `idempotency_keys_max`, `key_hash`, `restoring`,
`schema`, `timestamp_type` and `unclean_election`.
"""


def allowed(field: dataclasses.Field[object]) -> str:
    """Return the choices, the bounds or the form that the parser enforces."""
    if choices := field.metadata.get("choices"):
        return ", ".join(f"`{choice}`" for choice in choices)
    if "kind" in field.metadata:
        kind: config.Kind = field.metadata["kind"]
        return f"{kind.minimum:,} to {kind.maximum:,}" if kind.maximum else kind.name
    minimum, maximum, unlimited = field.metadata["bounds"]
    return f"{minimum:,} to {maximum:,}" + (", or -1" if unlimited else "")


def default(field: dataclasses.Field[object]) -> str:
    """Return the default as it is written in a configuration."""
    value = field.default
    if value is dataclasses.MISSING:
        return "required"
    if "kind" in field.metadata and (value is None or value in ("", ())):
        return "none"
    if isinstance(value, bool | tuple):
        return f"`{json.dumps(value)}`"
    return "`-1`" if value is None else f"`{value}`"


def table(cls: type) -> str:
    """Return a table of the fields of a dataclass."""
    texts = docstrings(cls)[1]
    rows = [
        f"| `{field.name}` | {default(field)} | {allowed(field)} | {texts[field.name]} |"
        for field in dataclasses.fields(cls)
    ]
    return TABLE_HEAD + "\n".join(rows) + "\n"


def page() -> str:
    """Return the whole page."""
    sections = [
        f"\n### [{section}]\n\n{docstrings(cls)[0]}\n{table(cls)}" for section, cls in config.SECTIONS.items()
    ]
    return "".join(
        (
            *(HEAD, *sections),
            *(TOPIC_HEAD, table(TopicConfig), EMBEDDED),
        )
    )


if __name__ == "__main__":
    PAGE.write_text(page())
