"""Replication to a standby cluster, and failover to it.

This is the API behind `millpond mirror`. `run` keeps a standby up to date, `status` reports on it, and
`promote` makes it writable. `retire`, `reset` and `reopen` change the role of a former source.

Internally, a mirror is a continuous backup and restore (rules M1 to M5). `backup._copying` finds each
recovery point (a *moment*) of the source, and reads its records.

- `_running` has the main loop, and `_roles` decides which role changes are allowed.
- `_following` copies one moment, `_staging` stores it in the standby, and `_applying` applies it to the
  topics.
- `_losses` stops a mirror whose source has lost data, and `_erasing` repeats the source's erasures.
- `_topics`, `_schemas` and `_rights` keep topics, schemas and permissions in sync with the source.
- `_promoting` promotes a standby, and `_draining` first closes its source. `_celery` asks Celery workers what
  they are running.
- `_quotas` raises quotas for the deleted topics that a promotion keeps.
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
