"""The catalog of jobs lists and counts as a plain dictionary would (rule J10)."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from random import Random

import pytest

from millpond.wire import job_catalog
from millpond.wire.job_catalog import Group, JobCatalog
from millpond.wire.jobs import NEVER_MS

GROUPS = [Group(state, task, "default") for state in ("done", "scheduled") for task in "ab"]


@pytest.mark.parametrize("seed", range(5))
def test_it_agrees_with_a_dictionary(seed, monkeypatch):
    monkeypatch.setattr(job_catalog, "BLOCK_JOBS", 8)
    random, catalog, model = Random(seed), JobCatalog(), {}
    for version in range(1, 600):
        model[version] = (
            random.choice(GROUPS),
            random.randrange(version),
            random.choice([NEVER_MS, version + 90]),
        )
        catalog.add(version, *model[version])
        for removed in random.sample(range(1, 600), seed):
            catalog.remove(removed)
            model.pop(removed, None)
        if version % 50 == 0:
            while not catalog.forget(version):
                pass
            model = {at: row for at, row in model.items() if row[2] > version}
            wanted, up_to = random.sample(GROUPS, 2), random.randrange(600)
            listed = list(catalog.newest(wanted.__contains__, up_to))
            assert sorted(listed) == sorted(
                (row[1], at) for at, row in model.items() if row[0] in wanted and row[1] <= up_to
            )
            assert listed == sorted(listed, key=lambda each: -each.position)
            assert dict(catalog.counts()) == Counter(row[0] for row in model.values())


def test_a_list_opens_only_the_blocks_of_its_jobs(monkeypatch):
    monkeypatch.setattr(job_catalog, "BLOCK_JOBS", 10)
    catalog, opened = JobCatalog(), []
    for version in range(1, 1001):
        catalog.add(version, GROUPS[version <= 3], version, NEVER_MS)
    position = job_catalog._Block.position
    monkeypatch.setattr(job_catalog._Block, "position", lambda *given: opened.append(0) or position(*given))
    assert [each.version for each in catalog.newest(GROUPS[1].__eq__, 1000)] == [3, 2, 1]
    assert [each.version for each in islice(catalog.newest(GROUPS[0].__eq__, 500), 2)] == [500, 499]
    assert len(opened) <= 3 + 10


def test_a_group_goes_with_its_last_job():
    catalog = JobCatalog()
    for version in range(1, 1000):
        catalog.add(version, Group("done", f"task {version}", "default"), version, NEVER_MS)
        catalog.remove(version - 1)
    assert list(catalog.counts()) == [(Group("done", "task 999", "default"), 1)]
    assert len(catalog._numbers) + len(catalog._free_numbers) == 2
