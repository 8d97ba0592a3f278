"""How tests start Java."""

from __future__ import annotations

import os
from typing import Final

JARS: Final = os.environ.get("KAFKA_JARS")
JAVA: Final = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-cp", f"{JARS}/*")
"""These programs end before it would pay to compile them well."""
