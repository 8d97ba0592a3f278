"""Whether a process of a pool still lives."""

from __future__ import annotations

import os


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
