"""Lets leases end without waiting for that."""

from __future__ import annotations

import gc

import pytest

from millpond._core.worker.lease import Lease


def end_leases(monkeypatch: pytest.MonkeyPatch) -> list[Lease]:
    """Make the leases that this process has now look as they do after a freeze, and return them."""
    ended = [each for each in gc.get_objects() if type(each) is Lease]
    held_until = Lease.held_until
    monkeypatch.setattr(Lease, "held_until", lambda lease: 0.0 if lease in ended else held_until(lease))
    return ended
