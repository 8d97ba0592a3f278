"""Compaction keeps the latest value of each key, whatever happens to the process, the machine and the disk.

`compaction_world` plays; here are its seeds, bugs that it has to find, and a pass that is interrupted at each
single step. `make search` runs more of the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from millpond.wire.records.batch import Batch, seal
from millpond.wire.records.header import HEADER_BYTES
from millpond_broker.core.storage import compaction
from millpond_broker.core.storage.key_map import KeyMap
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage import replacing
from millpond_broker.storage.log import Log
from millpond_broker.storage.segments import Segments
from tests.property.compaction_world import DIRECTORY, Violation, World, run
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.support.seeds import seeds

SEEDS = seeds(100, in_search=1000)
FOUND_WITHIN = 150
"""Seeds within which a planted bug is found."""


@pytest.mark.search
@pytest.mark.parametrize("part", range(5))
@pytest.mark.parametrize("postpones", [False, True])
def test_no_seed_loses_moves_or_revives_anything(part: int, postpones: bool) -> None:
    """Rules 34 and 41."""
    for seed in SEEDS[part::5]:
        assert run(seed, postpones=postpones) is None, f"seed {seed}"


# --- planted bugs ---------------------------------------------------------------------------------------


class Mutant(NamedTuple):
    """Something is replaced, and the world calls it by one of these names."""

    owner: Any
    attribute: str
    replacement: Any
    names: tuple[str, ...]


def _removes_the_latest(self: KeyMap, keys: Any, offsets: Any) -> list[int]:
    return sorted({*range(len(keys))} - {*_latest(self, keys, offsets)})


_latest = KeyMap.latest


def _renames_first(files: SimFiles, moved: Path, base_offset: int, old: Sequence[int]) -> None:
    """The new segment gets its name before those that it replaces have lost theirs."""
    files.rename(moved, replacing.segment_path(moved.parent, base_offset))
    files.sync_directory(moved.parent)
    for base in old:
        files.unlink(replacing.segment_path(moved.parent, base))
    files.sync_directory(moved.parent)


def _ends_where_its_records_end(self: compaction.Compaction, next_offset: int) -> Iterator[Batch]:
    yield from self._flush()


def _keeps_its_greatest_time(header: Any, records: Any, codec: Any, delete_at: Any = None) -> Batch:
    batch = _rewritten(header, records, codec, delete_at)
    timed = batch.header._replace(max_timestamp=max(header.max_timestamp, batch.header.max_timestamp))
    return seal(timed, memoryview(batch.data)[HEADER_BYTES:])


_rewritten = compaction.rewritten


def _plans_past_what_is_committed(self: Log, **arguments: Any) -> Any:
    return _plan(self, **arguments | {"below": self.log_end})


_plan = Log.plan_cleaning


def _forgets_what_was_interrupted(self: Segments) -> None:
    _retire_all(self)
    self._postponed.drop()


_retire_all = Segments.retire_all

MUTANTS = {
    "tombstones go in the first pass": Mutant(
        compaction, "delete_at_ms", lambda _header: 0, ("tombstone gone early",)
    ),
    "the latest record of a key goes": Mutant(
        KeyMap, "latest", _removes_the_latest, ("lost value", "not compacted")
    ),
    "a pass outlives a truncation": Mutant(
        Log, "is_current", lambda *_: True, ("lost value", "not compacted")
    ),
    "what is not committed replaces what is": Mutant(
        Log, "plan_cleaning", _plans_past_what_is_committed, ("lost value", "tombstone gone early")
    ),
    "a new segment gets its name too early": Mutant(replacing, "finish", _renames_first, ("damaged log",)),
    "retries are not recognized any more": Mutant(
        Producers, "remembered", lambda *_: frozenset(), ("forgotten producer",)
    ),
    "a segment ends where its records end": Mutant(
        compaction.Compaction, "finish", _ends_where_its_records_end, ("damaged log",)
    ),
    "a batch keeps the time of a record that is gone": Mutant(
        compaction, "rewritten", _keeps_its_greatest_time, ("wrong time",)
    ),
    "a replacement is not finished after an error": Mutant(
        Segments, "retire_all", _forgets_what_was_interrupted, ("damaged log", "shorter log", "other record")
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
@pytest.mark.planted
def test_planted_bugs_are_found_by_name(monkeypatch: pytest.MonkeyPatch, name: str, begin_search) -> None:
    """The seeds above are worth something, and so is the pass that is interrupted at each step."""
    mutant = MUTANTS[name]
    monkeypatch.setattr(mutant.owner, mutant.attribute, mutant.replacement)
    begin_search((mutant.owner, mutant.attribute))
    for seed in range(FOUND_WITHIN):
        if (found := run(seed)) is not None:
            assert found in mutant.names
            return
    with pytest.raises(Violation) as raised:
        interrupt_at_each_step()
    assert raised.value.name in mutant.names


# --- each step ------------------------------------------------------------------------------------------


def _filled(seed: int) -> World:
    """A log of many segments, of which some were cleaned before, and are small now."""
    world = World(seed)
    for _ in range(2):
        for _ in range(18):
            world.append()
        world.sync()
        world.committed = world.confirmed
        if not world.passes:
            world.clean()
    return world


def _alone(world: World) -> Callable[[], None]:
    """A whole pass, during which nothing else happens."""
    world.random = Random(1)
    world.random.random = lambda: 0.9  # type: ignore[method-assign]  # no chance for anything else
    return world.clean


def interrupt_at_each_step() -> None:
    """Stop a pass before each of its changes to the disk, start again, and do the next pass."""
    world = _filled(3)
    clone = world.disk.clone(Random(0))
    trial = world.twin(clone.clone(Random(0)))
    before = trial.disk.operations
    _alone(trial)()
    operations = trial.disk.operations - before
    assert operations > 50, "there is something to clean"
    for step in range(operations + 1):
        disk = clone.clone(Random(step))
        again = world.twin(disk)
        act = _alone(again)
        disk.crash_after(step)
        with suppress(SimulatedCrash):
            act()
        if step % 2:
            disk.kill()
        else:
            disk.crash()
        again.open()
        _alone(again)()
        again.judge()


def test_a_pass_may_be_interrupted_at_each_step() -> None:
    """Rule 41: a start finds the old segments or the new ones, and the next pass goes on."""
    interrupt_at_each_step()


def test_a_full_disk_leaves_the_log_as_it_is() -> None:
    """Rule 40: without room for another segment nothing changes, and later the pass succeeds."""
    world = _filled(5)
    records, size_bytes = world.records(), world.log.size_bytes
    world.disk.capacity_bytes = sum(world.disk.list(DIRECTORY).values())
    clean = _alone(world)
    clean()
    assert world.log.failure is None
    assert world.records() == records
    world.disk.capacity_bytes = None
    clean()
    assert world.log.size_bytes < size_bytes


def test_a_violation_has_a_name() -> None:
    """By which planted bugs are told apart."""
    assert Violation("lost value", 7).name == "lost value"
