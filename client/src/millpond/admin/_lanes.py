"""The admin client for callers that go through the lanes of an app one by one."""

from __future__ import annotations

from millpond.admin import Admin


class LaneAdmin(Admin):
    """Treats each rate topic as a separate queue, so that no job is counted twice."""

    _includes_rate_topics = False
