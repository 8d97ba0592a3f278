"""Generates the cluster's secret unless it exists, readable only by the brokers' user.

The Compose service `setup` runs this as root.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import sys
from pathlib import Path

OWNER = 10001
SECRET_BYTES = 32


def main() -> None:
    """Keep an existing secret: running brokers use it."""
    path = Path(sys.argv[1])
    draft = path.with_name(f"{path.name}.new")
    with contextlib.suppress(FileNotFoundError):
        draft.unlink()
    if path.exists():
        return
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w") as file:
        file.write(secrets.token_hex(SECRET_BYTES) + "\n")
        file.flush()
        os.fsync(descriptor)
    os.chown(draft, OWNER, OWNER)
    draft.rename(path)
    print("generated the cluster's secret")


if __name__ == "__main__":
    main()
