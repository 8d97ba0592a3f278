"""A process whose event loop is far behind still finds a broker to watch."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from millpond._transport.connection.aliases import Aliases
from millpond._transport.connection.watch import Watch


@pytest.mark.parametrize(("late_s", "allowed_s"), [(0.1, 3.0), (1.0, 11.0), (600.0, 23.0)])
async def test_a_search_gets_more_time_after_a_pause_that_ended_late(late_s, allowed_s):
    async def call(_service, _method, _request, seconds):
        return SimpleNamespace(told_by=1, cluster_id=b"%g" % seconds)

    watch = Watch(
        (),
        None,
        None,
        None,
        aliases=Aliases((), None, None, None, None),
        view=None,
        on_update=None,
        on_misdirected=None,
    )
    watch._loop = SimpleNamespace(time=iter([0.0, late_s]).__next__)
    await watch._pause(0)
    assert float(await watch._ask_cluster_id(SimpleNamespace(address="b:1", call=call))) == allowed_s
