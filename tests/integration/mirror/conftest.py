"""The two clusters of each test."""

from __future__ import annotations

import pytest_asyncio

from tests.integration.mirror.pair import served_pair


@pytest_asyncio.fixture
async def pair(tmp_path):
    async with served_pair(tmp_path) as found:
        yield found
