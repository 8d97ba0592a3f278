"""Logs whose files were removed: what a start notices, and how the only replica goes on."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from millpond.wire.errors import CorruptBatch, StorageFailed
from millpond.wire.records.batch import decode_batch, encode_batch
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage import replacing
from millpond_broker.storage.directory import remove_log
from millpond_broker.storage.document import read_document, write_document
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.inventory import Inventory, LostRange
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.missing import (
    OFFSETS_UNSEEN,
    Missing,
    describe_loss,
    go_on,
    inventory_entry_of,
    open_log,
)
from millpond_broker.storage.segment import segment_bases, segment_path
from tests.sim.disk import SimFiles

DATA = Path("/data")
HERE = DATA / f"t-0-{'a' * 32}"
NAME = TopicPartition("t", 0)
OPTIONS = LogOptions(segment_bytes=400)
"""A few batches in each segment."""


class Disk:
    """One log and its inventory on a simulated disk."""

    def __init__(self) -> None:
        self.files = SimFiles(Random(1))
        self.files.make_directory(DATA)

    def open(self) -> tuple[Log, Missing | None]:
        self.inventory = Inventory(self.files, DATA)
        opened = open_log(self.files, self.inventory, HERE, NAME, OPTIONS)
        self.inventory.begin()
        return opened

    def close(self, log: Log) -> None:
        log.close(broker_epoch=1)
        self.inventory.note(HERE.name, inventory_entry_of(log))
        self.inventory.close()

    def filled(self, records: int = 20) -> None:
        """Have a log of so many records, closed."""
        log, _ = self.open()
        for number in range(records):
            append(log, b"%d" % number)
        self.close(log)

    def copy(self) -> dict[str, bytes]:
        return {name: self.read(HERE / name) for name in self.files.list(HERE)}

    def read(self, path: Path) -> bytes:
        file = self.files.open(path)
        return file.read_at(0, file.size())

    def put_back(self, copy: dict[str, bytes]) -> None:
        remove_log(self.files, HERE)
        self.files.make_directory(HERE)
        for name, data in copy.items():
            file = self.files.open(HERE / name, create=True)
            file.write_at(0, (data,))

    def remove_segments(self, chosen: Callable[[list[int]], list[int]]) -> list[int]:
        """Remove those of its segments, with all that belongs to them; the offsets at which all began."""
        bases = list(segment_bases(self.files, HERE))
        for base in chosen(bases):
            for name in list(self.files.list(HERE)):
                if name.startswith(f"{base:020d}"):
                    self.files.unlink(HERE / name)
        return bases


def forget_new_fields(disk: Disk) -> None:
    """Have a checkpoint as an earlier version writes it."""
    path = HERE / "checkpoint"
    content = read_document(disk.files, path, "checkpoint")
    assert content is not None
    for unknown in ("cuts", "next_offset_min", "holes"):
        del content[unknown]
    write_document(disk.files, path, "checkpoint", content)


def append(log: Log, value: bytes) -> int:
    offset = log.append((encode_batch([value], 1),), 0).base_offset
    sync(log)
    return offset


def sync(log: Log) -> None:
    """As the broker does it."""
    pending = log.begin_sync()
    assert pending is not None
    group_commit = GroupCommit(SimFiles(Random(1)), Path("/"))
    group_commit.sync([pending])[0].settle()
    group_commit.close()


def fill_a_segment(log: Log) -> None:
    segments = len(log.segments())
    while len(log.segments()) == segments:
        log.append((encode_batch([b"filler"], 1),), 0)


def values(log: Log) -> list[bytes]:
    """What it has from the log start on, read batch by batch."""
    found: list[bytes] = []
    offset = log.log_start
    while stored := log.read(offset, 1, log.log_end):
        found += [record.value or b"" for record in decode_batch(stored[0].batch).records("t", 0)]
        offset = stored[-1].batch.header.next_offset
    return found


@pytest.fixture
def disk() -> Disk:
    disk = Disk()
    disk.filled()
    return disk


def test_a_log_that_is_whole_is_not_reported(disk: Disk) -> None:
    for _ in range(3):
        log, missing = disk.open()
        assert missing is None
        disk.close(log)


def test_a_removed_directory_is_reported_and_its_offsets_are_not_given_out_again(disk: Disk) -> None:
    remove_log(disk.files, HERE)
    log, missing = disk.open()
    assert missing == Missing(LostRange(0, 20), 20 + OFFSETS_UNSEEN)
    log = go_on(disk.files, disk.inventory, log, missing)
    assert (log.log_start, append(log, b"new")) == (20 + OFFSETS_UNSEEN,) * 2
    assert disk.inventory.lost(HERE.name) == (LostRange(0, 20),)
    disk.close(log)
    log, missing = disk.open()
    assert missing is None
    assert disk.inventory.lost(HERE.name) == (LostRange(0, 20),), "until an administrator takes note of it"
    assert values(log) == [b"new"]


def test_after_a_crash_a_log_continues_after_all_offsets_it_may_have_assigned(disk: Disk) -> None:
    log, _ = disk.open()
    append(log, b"not in the inventory")
    disk.files.kill()
    remove_log(disk.files, HERE)
    log, missing = disk.open()
    assert append(go_on(disk.files, disk.inventory, log, missing), b"new") == 20 + OFFSETS_UNSEEN


def test_a_log_that_an_earlier_version_has_filled_gives_no_offset_out_twice(disk: Disk) -> None:
    """After a roll back, the inventory still says that everything was closed where it ends."""
    log, _ = disk.open()
    disk.close(log)
    log = Log.open(disk.files, HERE, NAME, OPTIONS)
    given_out = max(append(log, b"not in the inventory") for _ in range(10))
    log.close(broker_epoch=2)
    remove_log(disk.files, HERE)
    log, missing = disk.open()
    assert append(go_on(disk.files, disk.inventory, log, missing), b"new") > given_out


def test_logs_of_an_earlier_version_that_are_not_listed_are_looked_for(disk: Disk) -> None:
    """It may have created topics after a roll back, whose directories were removed since."""
    disk.open()
    disk.inventory.complete()
    disk.files.kill()
    disk.open()
    assert disk.inventory.was_complete
    forget_new_fields(disk)
    disk.files.kill()
    disk.open()
    assert not disk.inventory.was_complete


def test_an_emptied_directory_is_reported_as_a_removed_one_is(disk: Disk) -> None:
    for name in list(disk.files.list(HERE)):
        disk.files.unlink(HERE / name)
    _, missing = disk.open()
    assert missing == Missing(LostRange(0, 20), 20 + OFFSETS_UNSEEN)


def test_a_directory_whose_checkpoint_is_left_lost_exactly_what_is_listed(disk: Disk) -> None:
    """No earlier version has changed that checkpoint."""
    for name in list(disk.files.list(HERE)):
        if name != "checkpoint":
            disk.files.unlink(HERE / name)
    _, missing = disk.open()
    assert missing == Missing(LostRange(0, 20), 20)


@pytest.mark.parametrize("which", ["oldest", "middle", "latest", "all"])
def test_the_only_replica_goes_on_without_segments_that_are_missing(disk: Disk, which: str) -> None:
    chosen = {"oldest": slice(0, 1), "middle": slice(1, 3), "latest": slice(-1, None), "all": slice(None)}
    bases = disk.remove_segments(lambda bases: bases[chosen[which]])
    ends = dict(zip(bases, [*bases[1:], 20], strict=True))
    gone = {offset for base in bases[chosen[which]] for offset in range(base, ends[base])}
    assert gone
    log, missing = disk.open()
    if which == "middle":
        with pytest.raises(CorruptBatch):  # known once it is read: a clean stop is believed
            values(log)
    log = go_on(disk.files, disk.inventory, log, missing)
    assert disk.inventory.lost(HERE.name) == (LostRange(min(gone), max(gone) + 1),)
    left = [b"%d" % offset for offset in range(20) if offset not in gone]
    assert values(log) == left
    assert log.read(20, 1, log.log_end) == [], "a reader that was at the end is there still"
    assert append(log, b"new") == 20
    for close in (disk.close, lambda _: disk.files.kill()):
        close(log)
        log, missing = disk.open()
        assert (missing, log.corruption) == (None, None)
        assert values(log) == [*left, b"new"]


@pytest.mark.parametrize("which", [0, 1, -1])
def test_verifying_a_closed_log_names_the_offsets_of_a_missing_segment(disk: Disk, which: int) -> None:
    assert describe_loss(disk.files, HERE) is None
    bases = disk.remove_segments(lambda bases: [bases[which]])
    before, end = disk.copy(), [*bases[1:], 20][which]
    assert describe_loss(disk.files, HERE) == f"it has a gap from offset {bases[which]}, and goes on at {end}"
    assert disk.copy() == before


def test_verifying_a_closed_log_finds_a_changed_bit_anywhere_and_changes_nothing(disk: Disk) -> None:
    for base, size in segment_bases(disk.files, HERE).items():
        for bit in range(0, size * 8, 97):
            disk.files.flip_bit(segment_path(HERE, base), bit)
            before = disk.copy()
            assert "it is damaged from offset" in (describe_loss(disk.files, HERE) or ""), (base, bit)
            assert disk.copy() == before
            disk.files.flip_bit(segment_path(HERE, base), bit)


def test_verifying_a_closed_log_takes_a_segment_that_cannot_be_read_for_damage(disk: Disk) -> None:
    base = list(segment_bases(disk.files, HERE))[1]
    disk.files.fail_reads(segment_path(HERE, base))
    assert f"it is damaged from offset {base} on ({segment_path(HERE, base)}: " in (
        describe_loss(disk.files, HERE) or ""
    )


def test_verifying_a_closed_log_does_not_take_an_interrupted_compaction_for_a_loss(disk: Disk) -> None:
    """Compaction was replacing the first two segments by one."""
    first, second, third, *_ = segment_bases(disk.files, HERE)
    new = HERE / "cleaning" / segment_path(HERE, first).name
    disk.files.make_directory(new.parent)
    joined = [disk.read(segment_path(HERE, base)) for base in (first, second)]
    disk.files.open(new, create=True).write_at(0, joined)
    replacing.begin(disk.files, new, HERE, third)
    disk.files.unlink(segment_path(HERE, second))
    assert describe_loss(disk.files, HERE) is None


def test_verifying_a_closed_log_tells_of_the_bytes_that_a_start_would_cut(disk: Disk) -> None:
    base, size = max(segment_bases(disk.files, HERE).items())
    disk.files.open(segment_path(HERE, base)).write_at(size, (b"half a batch",))
    assert describe_loss(disk.files, HERE) == "its last write, at offset 20, is damaged or was interrupted"


def test_an_old_copy_that_was_put_back_lacks_what_came_after_it(disk: Disk) -> None:
    old = disk.copy()
    disk.filled(5)
    disk.put_back(old)
    log, missing = disk.open()
    assert missing == Missing(LostRange(20, 25), 25)
    log = go_on(disk.files, disk.inventory, log, missing)
    assert (len(values(log)), append(log, b"new")) == (20, 25)


def test_an_old_copy_with_records_that_were_cut_since_is_not_believed(disk: Disk) -> None:
    old = disk.copy()
    log, _ = disk.open()
    log.truncate(7)
    disk.close(log)
    disk.put_back(old)
    _, missing = disk.open()
    assert missing is not None


def test_a_log_that_was_cut_has_lost_nothing(disk: Disk) -> None:
    """Its inventory is older than the cut when the power fails."""
    log, _ = disk.open()
    log.truncate(7)
    disk.files.crash()
    log, missing = disk.open()
    assert (log.log_end, missing) == (7, None)


def test_logs_of_versions_without_an_inventory_open_without_an_alarm(disk: Disk) -> None:
    log, _ = disk.open()
    log.truncate(7)
    disk.close(log)
    for name in list(disk.files.list(DATA / "inventory")):
        disk.files.unlink(DATA / "inventory" / name)
    disk.files.remove_directory(DATA / "inventory")
    log, missing = disk.open()
    assert (log.log_end, missing) == (7, None)


def test_records_truncated_by_an_earlier_version_are_not_reported_as_lost(disk: Disk) -> None:
    """After a way back and forward again the inventory is older than the log."""
    log, _ = disk.open()
    listed = DATA / "inventory" / "logs"
    kept = disk.read(listed)
    log.truncate(7)
    disk.close(log)
    disk.files.unlink(listed)
    disk.files.open(listed, create=True).write_at(0, (kept,))
    forget_new_fields(disk)
    for _ in range(2):
        log, missing = disk.open()
        assert (log.log_end, missing) == (7, None)
        disk.files.crash()


@pytest.mark.parametrize("how", ["removed", "moved", "replaced"])
def test_records_synced_into_a_removed_file_are_not_durable(how: str) -> None:
    """The system still writes and syncs the file, which the next start does not find."""
    disk = Disk()
    log, _ = disk.open()
    append(log, b"kept")
    if how == "moved":
        disk.files.rename(HERE, HERE.with_name("elsewhere"))
    else:
        disk.files.unlink(HERE / f"{0:020}.log")
    if how == "replaced":
        disk.files.open(HERE / f"{0:020}.log", create=True)
    append(log, b"to nowhere")
    assert log.durable_end == 1
    assert isinstance(log.failure, StorageFailed)
    assert "the file was removed" in str(log.failure)


def test_a_removed_file_is_noticed_before_the_next_segment_begins() -> None:
    disk = Disk()
    log, _ = disk.open()
    append(log, b"kept")
    disk.files.unlink(HERE / f"{0:020}.log")
    with pytest.raises(StorageFailed, match="the file was removed"):
        fill_a_segment(log)
    assert log.durable_end == 1


def test_a_file_that_the_log_removes_during_a_sync_is_no_loss(disk: Disk) -> None:
    """Its records were trimmed while another thread was syncing them."""
    log, _ = disk.open()
    log.append((encode_batch([b"short-lived"], 1),), 0)
    pending = log.begin_sync()
    assert pending is not None
    sync(log)
    log.trim(log.log_end)
    assert not pending.file.is_at(pending.path)
    group_commit = GroupCommit(disk.files, DATA)
    group_commit.sync([pending])[0].settle()
    assert log.failure is None
    assert append(log, b"new") == 21


def test_the_owner_of_a_log_does_not_wait_for_the_disk_after_a_sync(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a broker that is the event loop, and a busy disk may take seconds to find a name."""
    log, _ = disk.open()
    log.append((encode_batch([b"new"], 1),), 0)
    pending = log.begin_sync()
    assert pending is not None
    synced = GroupCommit(disk.files, DATA).sync([pending])[0]
    monkeypatch.setattr(disk.files, "_enter", lambda **_: pytest.fail("asked the disk"))
    synced.settle()
    assert log.durable_end == log.log_end


def test_a_log_knows_the_gap_of_a_missing_segment_also_after_a_restart() -> None:
    disk = Disk()
    disk.filled()
    _, first, end, *_ = sorted(segment_bases(disk.files, HERE))
    disk.files.unlink(segment_path(HERE, first))
    log, missing = disk.open()
    with pytest.raises(CorruptBatch):  # a start after a clean close verifies nothing
        log.read(first, 1, log.log_end)
    log = go_on(disk.files, disk.inventory, log, missing)
    assert [*log.producers.gaps] == [(first, end)]
    disk.close(log)
    log, _ = disk.open()
    assert [*log.producers.gaps] == [(first, end)]
