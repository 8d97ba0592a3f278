"""Copies a running cluster to a directory or an object store, and restores it: `millpond backup` and
`millpond restore`.

`store` and `bucket` store the files, `writing` makes snapshots, and `restoring` reads them. The format of a
snapshot is in `_core/backup/snapshot.py`.
"""

from millpond.backup.restoring import Restored, RestoredRights, restore, restore_rights
from millpond.backup.store import Store, opened
from millpond.backup.writing import Listed, Saved, back_up, list_snapshots

__all__ = [
    "Listed",
    "Restored",
    "RestoredRights",
    "Saved",
    "Store",
    "back_up",
    "list_snapshots",
    "opened",
    "restore",
    "restore_rights",
]
