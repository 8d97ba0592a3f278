"""The feature level in a data directory, and the hold on it (rule 74)."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest

from millpond.wire.errors import InvalidConfig, UnsupportedFormat
from millpond.wire.feature_levels import FEATURE_LEVEL, PREVIOUS_LEVEL
from millpond_broker.cluster.feature_level import (
    check_hold,
    has_older_data,
    peer_level_min,
    record_before_append,
)
from millpond_broker.config import load
from millpond_broker.core.cluster.planner import _raise_feature_level
from millpond_broker.core.cluster.sessions import BrokerSession
from millpond_broker.core.metadata.commands import HOLD_VARIABLE, Envelope, RaiseFeatureLevel
from millpond_broker.metadata.command_codec import encode
from millpond_broker.metadata.raft_log import Entry, EntryKind
from millpond_broker.metadata.store import Store, format_directory
from millpond_broker.storage.directory import DataDirectory
from tests.sim.disk import SimFiles, SimulatedCrash
from tests.support.builders.replicas import replicated

DATA = Path("/data")


def open_directory(files):
    return DataDirectory.open(files, DATA, role="broker", new_id="disk")


def crash_during_rise(level, operations, seed):
    """Return whether the Raft log has the rise after the crash, and the directory's level."""
    files = SimFiles(Random(seed))
    directory = open_directory(files)
    format_directory(files, DATA, b"init", term=1, vote="1")
    log = Store.open(files, DATA).raft_log
    log.before_append = partial(record_before_append, files, directory)
    files.crash_after(operations)
    with suppress(SimulatedCrash):
        log.append(
            [Entry(3, 1, EntryKind.COMMAND, encode(Envelope(b"p", 1, 0, RaiseFeatureLevel(level, ()))))]
        )
        log.sync()
    files.crash()
    return Store.open(files, DATA).raft_log.last_index == 3, open_directory(files).feature_level


def test_no_crash_leaves_a_rise_in_a_directory_that_older_versions_open():
    outcomes = {crash_during_rise(FEATURE_LEVEL, step, seed) for step in range(15) for seed in range(4)}
    assert outcomes == {(False, 0), (False, FEATURE_LEVEL), (True, FEATURE_LEVEL)}


def test_a_level_at_which_no_cluster_serves_is_not_recorded():
    assert crash_during_rise(PREVIOUS_LEVEL - 1, 100, 0) == (True, 0)


@pytest.mark.parametrize("has_journal", [False, True])
def test_the_level_and_the_journal_are_recorded_independently(has_journal):
    files = SimFiles(Random(0))
    directory = open_directory(files)
    directory.note_journal(files, is_used=has_journal)
    directory.note_feature_level(files, FEATURE_LEVEL)
    for expected in has_journal, not has_journal:
        files.crash()
        directory = open_directory(files)
        assert (directory.may_have_journal, directory.feature_level) == (expected, FEATURE_LEVEL)
        directory.note_journal(files, is_used=not expected)


def test_this_version_refuses_a_directory_of_the_next_level():
    files = SimFiles(Random(0))
    open_directory(files).note_feature_level(files, FEATURE_LEVEL + 1)
    files.crash()
    with pytest.raises(UnsupportedFormat, match=f"feature level {FEATURE_LEVEL + 1}.*newer millpond"):
        open_directory(files)


@pytest.mark.parametrize(
    ("level", "is_older", "stated_min"),
    [
        (0, False, PREVIOUS_LEVEL),
        (PREVIOUS_LEVEL - 1, True, FEATURE_LEVEL),  # even if the previous release was held at it
        (PREVIOUS_LEVEL, False, PREVIOUS_LEVEL),
        (FEATURE_LEVEL, False, FEATURE_LEVEL),
    ],
)
def test_the_previous_release_is_admitted_only_at_its_own_level(level, is_older, stated_min):
    files = SimFiles(Random(0))
    directory = open_directory(files)
    if level:
        directory.note_feature_level(files, level)
    assert (has_older_data(directory), peer_level_min(directory)) == (is_older, stated_min)


def test_the_rise_waits_for_an_upgraded_voter_that_is_down():
    image = replicated(1, 2).image  # only broker 1 votes
    upgraded = {key: replace(broker, feature_level=FEATURE_LEVEL) for key, broker in image.brokers.items()}
    image = replace(image, feature_level=FEATURE_LEVEL - 1, brokers=upgraded)
    live = {key: BrokerSession(it.epoch, 0, feature_level=FEATURE_LEVEL) for key, it in upgraded.items()}
    assert _raise_feature_level(image, {2: live[2]}) == []
    assert [command.level for command in _raise_feature_level(image, live)] == [FEATURE_LEVEL]


def test_a_hold_names_the_current_level_unless_the_cluster_is_new():
    check_hold(23, 23, may_rise=False)
    check_hold(23, 1, may_rise=True)
    with pytest.raises(InvalidConfig, match="the current level, 22"):
        check_hold(23, 22, may_rise=False)
    with pytest.raises(InvalidConfig, match="cannot go back"):
        check_hold(23, 24, may_rise=True)


@pytest.mark.parametrize(
    "text", ["true", "0", str(PREVIOUS_LEVEL - 1), f"{PREVIOUS_LEVEL}.0", str(FEATURE_LEVEL + 1)]
)
def test_a_hold_that_is_no_level_is_rejected(text):
    with pytest.raises(InvalidConfig, match=HOLD_VARIABLE):
        load(None, {HOLD_VARIABLE: text}, {"broker.id": "1", "broker.data_dir": "data"})


@pytest.mark.parametrize("name", ["MILLPOND_FEATURE_LEVEL_HOLD", "MILLPOND_CLUSTER__HOLD_FEATURE_LEVEL"])
def test_a_misspelled_hold_is_rejected(name):
    with pytest.raises(InvalidConfig, match=f"did you mean the environment variable {HOLD_VARIABLE}"):
        load(None, {name: "23"}, {"broker.id": "1", "broker.data_dir": "data"})
