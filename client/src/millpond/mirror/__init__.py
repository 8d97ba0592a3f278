"""Keeps a standby cluster, and promotes it: `millpond mirror` (rules M1 to M5).

A mirror is a backup and a restore that never end. `backup._copying` finds each moment of the source, and
reads its records.

- `_running` has the loop, and `_roles` decides which cluster may become what.
- `_following` copies one moment, `_staging` keeps it in the standby, and `_applying` brings it into the
  topics.
- `_losses` stops a mirror whose source has lost data.
- `_topics`, `_schemas` and `_rights` make those things as the source has them.
- `_promoting` opens a standby, and `_draining` closes its source before. `_celery` asks Celery's workers
  what they run.
- `_quotas` makes room for the deleted topics that a promotion keeps.
"""

from millpond.mirror._draining import LeftJob
from millpond.mirror._promoting import Promoted, promote
from millpond.mirror._roles import reopen, reset, retire
from millpond.mirror._running import run
from millpond.mirror._status import MirrorNote, MirrorStatus, status

__all__ = [
    "LeftJob",
    "MirrorNote",
    "MirrorStatus",
    "Promoted",
    "promote",
    "reopen",
    "reset",
    "retire",
    "run",
    "status",
]
