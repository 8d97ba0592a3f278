"""A pool follows the cores that its process may use."""

import os

import pytest

from millpond._platform.system import usable_cores

V1 = "3:cpu,cpuacct:/docker/1a\n4:memory:/docker/1a\n0::/\n"


@pytest.mark.parametrize(
    ("memberships", "files", "expected"),
    [
        pytest.param(None, {}, 8, id="not Linux"),
        pytest.param("0::/\n", {"cpu.max": "max 100000\n"}, 8, id="no quota"),
        pytest.param("0::/\n", {"cpu.max": "150000 100000\n"}, 2, id="a container"),
        pytest.param("0::/\n", {"cpu.max": "10000 100000\n"}, 1, id="a tenth of a core"),
        pytest.param("0::/\n", {"cpu.max": "6400000 100000\n"}, 8, id="more than the affinity"),
        pytest.param(
            "0::/a.slice/b.service\n",
            {"a.slice/cpu.max": "300000 100000\n", "a.slice/b.service/cpu.max": "max 100000\n"},
            3,
            id="the quota of a parent",
        ),
        pytest.param(
            V1, {"cpu/cpu.cfs_quota_us": "400000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 4, id="v1"
        ),
        pytest.param(
            V1, {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 8, id="v1 free"
        ),
    ],
)
def test_affinity_and_quotas_bound_the_cores(memberships, files, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    paths = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (paths | ({"proc/self/cgroup": memberships} if memberships else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == expected
