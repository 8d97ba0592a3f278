"""Prints what the image installs besides the project itself, one requirement a line.

Read from pyproject.toml, so that it is written once.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

whole = tomllib.loads(Path("pyproject.toml").read_text())
project, extras = whole["project"], whole["tool"]["hatch"]["metadata"]["hooks"]["custom"]["extras"]
parts = (extras[name] for name in ("backup", "broker", "cli", "http", "kafka", "mqtt", "schemas", "tracing"))
print(*project["dependencies"], *(each for part in parts for each in part), sep="\n")
