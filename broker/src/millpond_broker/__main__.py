"""`python -m millpond_broker`."""

from __future__ import annotations

import gc
import sys

if __name__ == "__main__":
    # Modules live until the end. Garbage collection while they load would take a quarter of the start.
    gc.disable()
    from millpond_broker.app import main

    gc.freeze()
    gc.enable()
    sys.exit(main())
