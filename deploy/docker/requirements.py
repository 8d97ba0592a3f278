"""Prints what the image installs besides the project itself, one requirement a line.

Read from pyproject.toml, so that it is written once.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
extras = project["optional-dependencies"]
parts = (extras[name] for name in ("backup", "broker", "cli", "http", "kafka", "mqtt", "schemas", "tracing"))
print(*project["dependencies"], *(each for part in parts for each in part), sep="\n")
