"""docs/internals/formats.md tells the numbers that are really written."""

import re
from pathlib import Path

from millpond._core.backup import snapshot as snapshot_of_backup
from millpond._core.mirror import head
from millpond._local.up import cluster_file
from millpond.wire import feature_levels
from millpond.wire.records.header import MAGIC_COLUMNS
from millpond_broker.core import coordination
from millpond_broker.core.metadata import snapshot
from millpond_broker.core.schedules import messages
from millpond_broker.metadata import command_codec, raft_log
from millpond_broker.rpc.peers import handshake
from millpond_broker.storage import directory
from tests.support.history import RELEASED, ROOT, SOURCES

PAGE = Path(__file__).parents[2] / "docs/internals/formats.md"

WRITTEN = {
    "data directory": directory.LAYOUT,
    "record batch": MAGIC_COLUMNS,
    "Raft log of the metadata": raft_log.FORMAT,
    "metadata command": command_codec.FORMAT,
    "metadata snapshot": snapshot.FORMAT,
    "feature level": feature_levels.FEATURE_LEVEL,
    "state of a coordinator": coordination.FORMAT,
    "scheduled message": messages.MESSAGE,
    "handshake between brokers": handshake.VERSION,
    "directory of `millpond up`": cluster_file.FORMAT,
    "backup": snapshot_of_backup.FORMAT,
    "head of a standby": head.FORMAT,
}


def test_the_page_has_the_number_of_every_format() -> None:
    rows = re.findall(r"^\| ([^|]+) \| [^|]+ \| (\d+) \|$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert {name: int(number) for name, number in rows} == WRITTEN


def levels_of_releases() -> dict[str, int]:
    rows = re.findall(r"^\| `([\w.]+)` \| (\d+) \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    return {release: int(level) for release, level in rows}


def test_the_page_has_every_release_that_is_tested() -> None:
    """A release gets its row before its tag, and is tested only after that."""
    listed = tuple(levels_of_releases())
    assert RELEASED in (listed, listed[:-1])


def test_all_that_is_not_released_shares_one_feature_level() -> None:
    released = max(levels_of_releases().values())
    named = re.findall(r"\blevel\s(\d+)", PAGE.read_text(encoding="utf-8"))
    assert max(map(int, named)) == released + 1
    assert feature_levels.FEATURE_LEVEL in (released, released + 1)


def test_no_gate_is_for_a_level_that_every_cluster_has() -> None:
    """So each release deletes the gates of the one before. Only the replay of stored metadata keeps them."""
    levels = {name: it for name, it in vars(feature_levels).items() if name.endswith("_LEVEL")}
    previous = levels.pop("PREVIOUS_LEVEL")
    assert previous == max(levels_of_releases().values())
    assert [name for name, level in levels.items() if level <= previous] in ([], ["FEATURE_LEVEL"])
    old_gate = re.compile(r"stored_levels|feature_level(\(\))? *[<>]=? *\d")
    sources = [path for source in SOURCES for path in (ROOT / source).rglob("*.py")]
    gates = [path for path in sources if old_gate.search(path.read_text(encoding="utf-8"))]
    elsewhere = [path.parts[-3:] for path in gates if path.parent.parts[-2:] != ("core", "metadata")]
    assert elsewhere == [("core", "queues", "settings.py")]  # it parses the settings in metadata commands
