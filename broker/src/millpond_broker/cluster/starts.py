"""Keeps an old copy of a data directory from registering in place of the original (rule 83).

Each start is recorded durably in the directory before it registers. So the directory that last ran as a
broker lists the start that the metadata has, whenever it crashed, and a copy from before that start does not.

`membership` calls `Starts` before each attempt to register.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import NotADataDirectory
from millpond_broker.core.metadata.brokers import has_recorded_start
from millpond_broker.core.metadata.image import BrokerImage
from millpond_broker.core.metadata.incarnations import start_number
from millpond_broker.metadata.member_log import on_disk
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files
from millpond_broker.system import Blocking

RESTORED: Final = "restored"
"""The file with which an operator lets an old copy register. The broker removes it."""
UNREGISTERED_MAX: Final = 14
"""How many other starts are kept, because their registrations may still arrive. With these, the identity
fits in one sector, and so can be replaced on a full disk.
"""


@dataclass(frozen=True, slots=True)
class Starts:
    """Records the start `incarnation` in its data directory. Methods raise StorageFailed and StorageFull."""

    files: Files
    directory: DataDirectory
    disk: Blocking
    incarnation: bytes

    async def record(self, registered: BrokerImage | None, *, is_alone: bool) -> None:
        """Durably record this start as the successor of `registered`, which is from up-to-date metadata.

        Raises NotADataDirectory if the directory is an old copy. A broker that `is_alone` has its metadata in
        the same directory, so there is nothing to compare.
        """
        if registered is None or registered.directory_id == self.directory.directory_id:
            await on_disk(self.disk, self.directory, lambda: self._record(registered, is_alone=is_alone))

    async def disown(self) -> None:
        """Durably forget the earlier starts, because one of them is still running in another directory."""
        own = [_name_of(self.incarnation)]
        await on_disk(self.disk, self.directory, lambda: self.directory.note_starts(self.files, own))

    def _record(self, registered: BrokerImage | None, *, is_alone: bool) -> None:
        path = self.directory.path
        is_restored = self.files.exists(path / RESTORED)
        latest = [_name_of(self.incarnation)]
        if registered is not None:
            if not (is_alone or is_restored) and self._is_old_copy(registered):
                raise NotADataDirectory(
                    path=str(path),
                    reason=f"it is an old copy: broker {registered.broker_id} has since run in another copy,"
                    f" at {registered.address}. If that one is lost, empty this directory to rejoin as after"
                    f" a lost disk. To use its outdated data instead: touch {path / RESTORED}",
                )
            latest.insert(0, _name_of(registered.incarnation))
        others = [start for start in self.directory.starts or () if start not in latest]
        self.directory.note_starts(self.files, [*others[-UNREGISTERED_MAX:], *latest])
        if is_restored:  # removed last, so that a crash does not lose the operator's decision
            self.files.unlink(path / RESTORED)
            self.files.sync_directory(path)

    def _is_old_copy(self, registered: BrokerImage) -> bool:
        starts = self.directory.starts
        is_unused = starts == []  # it replaces a lost disk (rule 46)
        is_listed = _name_of(registered.incarnation) in (starts or ())
        return has_recorded_start(registered) and not is_unused and not is_listed


def _name_of(incarnation: bytes) -> str:
    return f"{start_number(incarnation):016x}"
