"""`millpond init`: what it writes, what it leaves alone, and the script that installs a folder."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest
from cryptography import x509

from millpond.cli import main
from millpond_broker.config import load

CLUSTER = Path("cluster")


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def init(line: str) -> int:
    return main(["init", *line.split()])


def files(directory: Path = CLUSTER) -> dict[str, bytes]:
    found = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in found}


def install(folder: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "DESTDIR": str(Path("root").absolute())}
    command = ["sh", f"{folder}/install.sh"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("count", "voters"), [(1, 1), (2, 1), (3, 3), (4, 3), (6, 5)])
def test_each_machine_gets_settings_that_a_broker_takes(count: int, voters: int) -> None:
    hosts = ["B1.example,10.0.0.1", "fd00::2", "10.0.0.3", "b4", "b5", "b6"][:count]
    assert init(" ".join(hosts)) == 0
    configs = [load(path, {}, {}) for path in CLUSTER.glob("*/broker.toml")]
    assert sorted(each.broker.id for each in configs) == [*range(1, count + 1)]
    assert {len(each.cluster.voters) for each in configs} == {voters}
    assert all(each.security.required and each.tls.peer_ca for each in configs)


def test_all_is_private_and_no_machine_gets_the_authoritys_key() -> None:
    assert init("b1 b2 b3") == 0
    for path in (CLUSTER, *CLUSTER.rglob("*")):
        if path.parent.name != "certs" or path.suffix != ".crt":
            assert not stat.S_IMODE(path.stat().st_mode) & 0o077, path
    written = files()
    assert [name for name in written if written[name] == written["admin/certs/ca.key"]] == [
        "admin/certs/ca.key"
    ]
    assert len({written[f"{host}/broker.key"] for host in ("b1", "b2", "b3")}) == 3


def test_renewing_changes_only_certificates_and_writes_lost_files_again() -> None:
    assert init("b1 b2 b3") == 0
    (CLUSTER / "b1/broker.toml").write_text("# edited")
    before = files()
    shutil.rmtree(CLUSTER / "b2")
    assert init("--renew") == 0
    changed = {name for name, data in files().items() if data != before[name]}
    assert changed == {
        name for host in ("b1", "b2", "b3") for name in (f"{host}/broker.crt", f"admin/certs/{host}.crt")
    }
    assert files().keys() == before.keys()


def test_a_name_that_was_added_to_a_certificate_stays_in_it() -> None:
    assert (init("b1"), init("--renew b1,queue.example"), init("--renew")) == (0, 0, 0)
    certificate = x509.load_pem_x509_certificate(files()["b1/broker.crt"])
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert "queue.example" in names.get_values_for_type(x509.DNSName)


def test_an_added_machine_gets_the_next_id_and_the_same_voters() -> None:
    assert init("b1 b2 b3 --port 8000") == 0
    before = files()
    assert init("--add b4") == 0
    assert [name for name in before if files()[name] != before[name]] == ["admin/machines.json"]
    first, added = (load(CLUSTER / host / "broker.toml", {}, {}) for host in ("b1", "b4"))
    assert (added.broker.id, str(added.broker.advertise)) == (4, "b4:8000")
    assert added.cluster.voters == first.cluster.voters


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("b1 b2 b3", "exists already"),
        ("--add B2", "is in the cluster already"),
        ("--add b4 --port 8000", "only for a new cluster"),
        ("--renew b9", "is none of the machines"),
        ("--renew --directory other", "is missing"),
        ("--directory other b1 b1", "is in the cluster already"),
        ("--directory other b1 b2:7070", "leave out the port"),
        ("--directory other b1, b2", "a name is empty"),
        ("--directory other b1 ../b2", "neither a host name"),
        ("--directory other b1 localhost", "other machines can reach"),
        ("--directory other admin", "administrator's folder"),
        ("--directory other b1 --program millpond", "not an absolute path"),
    ],
)
def test_a_refusal_changes_nothing(capsys: pytest.CaptureFixture[str], line: str, says: str) -> None:
    assert init("b1 b2 b3") == 0
    before = files(Path())
    assert init(line) != 0
    assert says in capsys.readouterr().err
    assert files(Path()) == before


def test_a_lost_authority_is_not_replaced_by_one_that_nobody_trusts() -> None:
    assert init("b1") == 0
    shutil.rmtree(CLUSTER / "admin/certs")
    assert init("--renew") == 1
    assert not (CLUSTER / "admin/certs").exists()


def test_no_certificate_is_renewed_for_another_key_than_the_machine_has(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert init("b1 b2") == 0
    (CLUSTER / "admin/certs/b2.key").unlink()
    before = files()
    assert init("--renew") == 1
    assert "copy broker.key of b2 there" in capsys.readouterr().err
    assert files() == before
    shutil.copy(CLUSTER / "b2/broker.key", CLUSTER / "admin/certs/b2.key")
    assert init("--renew") == 0


def test_installing_again_replaces_only_the_certificate_and_never_with_another_machines() -> None:
    assert init("b1 b2") == 0
    assert install("cluster/b1").returncode == 0
    etc = Path("root/etc/millpond")
    assert {stat.S_IMODE((etc / name).stat().st_mode) for name in ("secret", "first-token")} == {0o600}
    (etc / "broker.toml").write_text("# edited")
    before = files(etc)
    assert "belongs to another machine" in install("cluster/b2").stderr
    assert init("--renew") == 0
    assert "kept" in install("cluster/b1").stdout
    assert files(etc) == before | {"broker.crt": files()["b1/broker.crt"]}


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd")
def test_systemd_takes_the_units() -> None:
    assert init("b1 b2 b3 --program /bin/true") == 0
    command = ["systemd-analyze", "verify", *map(str, CLUSTER.glob("b1/*.service"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert [
        line for line in done.stderr.splitlines() if "millpond" in line and "world-inacc" not in line
    ] == []
