"""Runs one broker: `python -m millpond_broker`."""

from __future__ import annotations

import sys

from millpond._platform.loading import loading

if __name__ == "__main__":
    with loading():
        from millpond_broker.app import main

    sys.exit(main())
