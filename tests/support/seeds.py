"""Seeds for tests with the mark `search`: the same few in every run, and many new ones in `make search`."""

from __future__ import annotations

import os
from typing import Final

IS_SEARCH: Final = "SEARCH_FIRST" in os.environ


def seeds(count: int, *, in_search: int) -> range:
    """The first `count` seeds; in a search, `in_search` seeds from `SEARCH_FIRST` on."""
    if not IS_SEARCH:
        return range(count)
    first = int(os.environ["SEARCH_FIRST"])
    return range(first, first + in_search)
