"""A log is replaced by a copy from another data directory (rule 77)."""

from contextlib import closing, suppress
from pathlib import Path
from random import Random

from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.importing import ForeignLog, finish_import, import_log
from millpond_broker.storage.inventory import Inventory, LostRange
from millpond_broker.storage.missing import open_log
from tests.sim.disk import SimulatedCrash
from tests.support.builders.storage import PARTITION, VALUE_BYTES, contents, disk, expected, fill, per_segment

NAME = f"orders-0-{'0' * 32}"


def opened(files, path):
    return closing(DataDirectory.open(files, path, role="broker", new_id=path.name))


def write_log(files, path, count, batches_per_segment):
    with opened(files, path) as directory:
        inventory = Inventory(files, path)
        options = per_segment(batches_per_segment, VALUE_BYTES)
        log, _ = open_log(files, inventory, directory.partitions / NAME, PARTITION, options)
        fill(log, count)
        log.close(1)
        return ForeignLog(files, log.directory, inventory)


def replace_log(files, path, foreign):
    with opened(files, path) as directory:
        import_log(files, directory, Inventory(files, path), foreign, is_complete=False)


def after_start(files, path):
    """Return the log's records, and its known losses."""
    with opened(files, path) as directory:
        finish_import(files, directory)
        inventory = Inventory(files, path)
        log, missing = open_log(files, inventory, directory.partitions / NAME, PARTITION, per_segment(9, 9))
        records = contents(log)
        log.abandon()
    assert missing is None
    return records, inventory.lost(NAME)


def test_after_a_power_loss_at_any_step_a_start_finds_the_old_log_or_the_new_one_with_its_losses():
    base, path = disk(), Path("/data")
    write_log(base, path, 5, batches_per_segment=2)
    foreign = write_log(disk(), path, 8, batches_per_segment=3)
    foreign.inventory.note_lost(NAME, [LostRange(1, 2)])
    old, new = (expected(0, 5), ()), (expected(0, 8), (LostRange(1, 2),))
    found = []
    for step in range(150):
        files = base.clone(Random(step))
        files.crash_after(step)
        with suppress(SimulatedCrash):
            replace_log(files, path, foreign)
        files.crash()
        found.append(after_start(files, path))
        assert found[-1] in (old, new), step
    assert (found[0], found[-1]) == (old, new)


def test_a_log_on_another_disk_stays_there(tmp_path):
    files = OsFiles()
    link = write_log(files, tmp_path / "own", 5, batches_per_segment=2).path
    link.symlink_to(link.rename(tmp_path / "other-disk"))
    replace_log(files, tmp_path / "own", write_log(files, tmp_path / "survivor", 8, batches_per_segment=3))
    assert link.is_symlink()
    assert after_start(files, tmp_path / "own") == (expected(0, 8), ())
