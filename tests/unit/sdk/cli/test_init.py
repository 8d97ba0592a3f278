"""`millpond init`: what it writes, what it leaves alone, and the script that installs a folder."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import ssl
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from millpond._local import systemd_units
from millpond._local.certificates import Authority
from millpond.cli import main
from millpond_broker.config import load
from tests.support.recipes import ROOT, recipe

CLUSTER = Path("cluster")


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def init(line: str) -> int:
    return main(["init", *line.split()])


def files(directory: Path = CLUSTER) -> dict[str, bytes]:
    found = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in found}


def install(folder: str, *options: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "DESTDIR": str(Path("root").absolute())}
    command = ["sh", f"{folder}/install.sh", *options]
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


@pytest.mark.parametrize(
    ("first", "added", "steps", "bootstrap"),
    [
        ("b1", "b2", ["rebalance"], "b1:7070,b2:7070"),
        ("b1", "b2 b3", ["add-voter 2", "add-voter 3", "rebalance --replicas 3"], "b1:7070,b2:7070,b3:7070"),
        (
            "b1 b2",
            "b3 b4",
            ["add-voter 2", "add-voter 3", "rebalance --replicas 3"],
            "b1:7070,b2:7070,b3:7070",
        ),
        ("b1 b2 b3", "b4 b5", ["rebalance"], "b1:7070,b2:7070,b3:7070"),
    ],
)
def test_adding_machines_prints_every_step(first, added, steps, bootstrap, capsys) -> None:
    assert init(first) == 0
    capsys.readouterr()
    assert init(f"--add {added}") == 0
    printed = capsys.readouterr().out
    commands = re.findall(r"^  millpond cluster ([^&\n]*)$", printed, re.MULTILINE)
    assert commands == [f"wait --brokers {len(f'{first} {added}'.split())}", *steps, "status"]
    assert bootstrap in printed
    gains_voters = "add-voter 2" in steps
    assert ('voters = ["1@b1:7071", "2@b2:7071", "3@b3:7071"]' in printed) == gains_voters
    for line in re.findall(r"^  millpond init (.*)$", printed, re.MULTILINE):
        assert init(line) == 0
    assert f"MILLPOND_BOOTSTRAP={bootstrap}\n" in (CLUSTER / "admin/env").read_text()
    assert bootstrap in (CLUSTER / "b1/millpond-gateway.service").read_text()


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
        ("--add b4 --install", "only for --renew"),
        ("--add b4 --brokers-per-machine 2", "or with --upgrade"),
        ("--upgrade b1", "takes only"),
        ("--upgrade --renew", "takes only"),
        ("--upgrade --directory other", "is missing"),
        ("--directory other b1 --port 65500 --brokers-per-machine 5", "they end at 65535"),
        ("--renew b1,bank.com", "outside of the names"),
        ("--renew --allow 10.0.0.0/33", "neither a domain nor a network"),
        ("--add 203.0.113.7", "--renew --allow 203.0.113.0/24"),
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
    assert init("b1 b2 b3 --program /bin/true --brokers-per-machine 2") == 0
    command = ["systemd-analyze", "verify", *map(str, CLUSTER.glob("b1/*.service"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert [
        line for line in done.stderr.splitlines() if "millpond" in line and "world-inacc" not in line
    ] == []


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd")
@pytest.mark.parametrize("unit", [f"millpond-{name}.service" for name in ("broker", "gateway", "mirror")])
def test_systemd_rates_the_units_as_little_exposed(unit: str) -> None:
    assert init("b1 --program /bin/true") == 0
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=39", f"cluster/b1/{unit}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def installed_brokers() -> list:
    """The configuration of each broker below `root`, as its unit puts it together."""
    etc = Path("root/etc/millpond")
    overrides = [
        dict(line.split("=", 1) for line in path.read_text().splitlines() if not line.startswith("#"))
        for path in sorted(etc.glob("broker-*.env"))
    ]
    return [load(etc / "broker.toml", variables, {}) for variables in ({}, *overrides)]


@pytest.mark.skipif(sys.platform != "linux", reason="the machines run Linux")
def test_the_brokers_of_a_machine_share_a_rack_and_nothing_else() -> None:
    assert main(recipe("sizing.md", "b3 --brokers-per-machine").split()[1:]) == 0
    assert init("--add b4") == 0
    assert install("cluster/b4").returncode == 0
    configs = installed_brokers()
    assert [each.broker.id for each in configs] == list(range(4, 10_000, 1000))
    assert {each.broker.rack for each in configs} == {"machine-4"}
    assert {each.broker.data_dir.parent for each in configs} == {Path("/var/lib")}
    assert len({each.broker.data_dir for each in configs}) == 10
    ports = set()
    for each in configs:
        listeners = (each.broker.listen, each.cluster.peer_listen, each.http.listen)
        ports |= {int(address.rpartition(":")[2]) for address in listeners}
        ports |= {each.broker.direct_port, each.cluster.direct_port}
        assert each.broker.advertise == each.broker.listen.replace("0.0.0.0", "b4")
        assert each.cluster.peer_advertise == each.cluster.peer_listen.replace("0.0.0.0", "b4")
    assert len(ports - {7075}) == 50


@pytest.mark.skipif(sys.platform != "linux", reason="the machines run Linux")
def test_a_machine_that_gets_further_brokers_keeps_its_first_and_never_gets_fewer(capsys) -> None:
    assert init("b1") == 0
    assert install("cluster/b1").returncode == 0
    (before,) = installed_brokers()
    assert init("--upgrade --brokers-per-machine 2") == 0
    assert "first run this with --restart" in install("cluster/b1", "--add-brokers").stderr
    for options in ([], ["--restart"], ["--restart"], []):
        assert "not added yet: 1001" in install("cluster/b1", *options).stdout
    assert [each.broker.rack for each in installed_brokers()] == ["machine-1"]
    assert install("cluster/b1", "--add-brokers").returncode == 0
    first, second = installed_brokers()
    assert (first.broker.id, first.broker.data_dir) == (before.broker.id, before.broker.data_dir)
    assert first.broker.rack == second.broker.rack == "machine-1"
    assert (init("--upgrade"), init("--upgrade --brokers-per-machine 1")) == (0, 1)
    assert "can only be raised" in capsys.readouterr().err


@pytest.mark.parametrize("changed", [["broker.crt"], ["broker.crt", "broker.key"]])
def test_an_upgrade_keeps_the_certificate_and_the_key_but_refuses_other_machines(changed: list[str]) -> None:
    assert (init("b1 b2"), init("b1 --directory other")) == (0, 0)
    assert install("cluster/b1").returncode == 0
    etc = Path("root/etc/millpond")
    for name in changed:
        (etc / name).write_text("renewed, or the operator's own")
    before = files(etc)
    assert init("--upgrade") == 0
    assert install("cluster/b1", "--restart").returncode == 0
    for folder in ("cluster/b2", "other/b1"):
        assert "belongs to another machine" in install(folder, "--restart").stderr
    assert files(etc) == before


@pytest.mark.parametrize(("hosts", "is_said"), [("b1 b2", True), ("b1 b2 b3", False)])
def test_it_says_when_replicas_would_share_a_machine(capsys, hosts: str, is_said: bool) -> None:
    for line in (f"{hosts} --brokers-per-machine 2", "--upgrade --brokers-per-machine 3"):
        assert init(line) == 0
        assert ("share a machine" in capsys.readouterr().err) == is_said


@pytest.mark.skipif(shutil.which("systemctl") is None, reason="no systemd")
@pytest.mark.parametrize("verb", ["disable", "mask"])
def test_an_upgrade_leaves_a_removed_broker_off(verb: str) -> None:
    assert init("b1 --brokers-per-machine 3") == 0
    assert install("cluster/b1").returncode == 0
    systemctl = ["systemctl", f"--root={Path('root').absolute()}"]
    subprocess.run([*systemctl, "enable", "millpond-broker@1001", "millpond-broker@2001"], check=True)
    subprocess.run([*systemctl, verb, "millpond-broker@1001"], check=True)
    assert install("cluster/b1", "--restart").stdout == "millpond-broker@1001 is not enabled, and stays so\n"


@pytest.mark.skipif(sys.platform != "linux", reason="the machines run Linux")
def test_a_further_broker_gets_another_disk_than_the_first_only_by_choice() -> None:
    assert init("b1 --brokers-per-machine 2") == 0
    settings = CLUSTER / "b1/broker.toml"
    settings.write_text(settings.read_text().replace('"/var/lib/millpond"', '"/disk/millpond"  # fast'))
    Path("root").mkdir()
    Path("root/disk").symlink_to("/proc")  # always another device; nothing is written there
    assert "millpond-1001 would be on another disk" in install("cluster/b1").stderr
    assert not Path("root/etc").exists()
    Path("root/var/lib/millpond-1001").mkdir(parents=True)
    assert install("cluster/b1").returncode == 0


def test_install_sh_knows_todays_units_so_that_the_next_version_can_replace_them() -> None:
    assert init("b1 --brokers-per-machine 2") == 0
    for unit in CLUSTER.glob("b1/*.service"):
        rest = re.sub(r"(?m)^(ExecStart=|    --).*\n", "", unit.read_text())
        assert hashlib.sha256(rest.encode()).hexdigest()[:16] in systemd_units.CHECKSUMS, unit


@pytest.mark.skipif(sys.platform != "linux", reason="the machines run Linux")
@pytest.mark.parametrize(
    "edit", [None, ("LimitNOFILE=65536", "LimitNOFILE=99999"), ("--ca ", "--mqtt 0.0.0.0:1883 --ca ")]
)
def test_an_upgrade_replaces_the_released_units_unless_they_were_edited(edit: tuple[str, str] | None) -> None:
    source = "dcfd3290:client/src/millpond/_local/machine_files.py"
    shown = subprocess.run(["git", "show", source], cwd=ROOT, capture_output=True, text=True, check=False)
    if shown.returncode:
        pytest.skip("this clone lacks the history")
    assert init("b1 b2 b3") == 0
    today = files()
    layout = "Layout(tuple(Machine(n, (f'b{n}',)) for n in (1, 2, 3)), 3, 7070, '/opt/millpond/bin/millpond')"
    write = "for name, text in files_of(layout, layout.machines[0]).items(): open(name, 'w').write(text)"
    program = f"{shown.stdout}\nlayout = {layout}\n{write}"
    subprocess.run([sys.executable, "-c", program], cwd=CLUSTER / "b1", check=True)
    record = CLUSTER / "admin/machines.json"
    record.write_text(record.read_text().replace(',\n  "brokers_per_machine": 1', ""))
    assert install("cluster/b1").returncode == 0
    gateway = Path("root/etc/systemd/system/millpond-gateway.service")
    if edit is not None:
        gateway.write_text(gateway.read_text().replace(*edit))
    before = gateway.read_bytes()

    assert init("--upgrade") == 0
    assert files() == today
    said = install("cluster/b1").stdout
    assert gateway.with_name("millpond-broker.service").read_bytes() == today["b1/millpond-broker.service"]
    assert gateway.read_bytes() == (today["b1/millpond-gateway.service"] if edit is None else before)
    assert ("was edited" in said) == (edit is not None)


def token_file_after_reading(shell: str, env: str) -> subprocess.CompletedProcess[str]:
    script = f'. "{env}" && cd / && test -r "$MILLPOND_CA" && cat "$MILLPOND_TOKEN_FILE"'
    return subprocess.run([shell, "-c", script], capture_output=True, text=True, check=False)


def test_the_administrators_folder_can_be_moved() -> None:
    assert init("b1") == 0
    token = files()["admin/token"].decode()
    Path("a safe").mkdir()
    (CLUSTER / "admin").rename("a safe/admin")
    for shell in filter(shutil.which, ("bash", "zsh")):
        assert token_file_after_reading(shell, "a safe/admin/env").stdout == token
    if shutil.which("dash"):
        assert "has moved" in token_file_after_reading("dash", "a safe/admin/env").stderr
    assert main(["init", "--upgrade", "--directory", "a safe"]) == 0
    assert token_file_after_reading("sh", "a safe/admin/env").stdout == token


def domains(path: str = "admin/ca.crt") -> set[str]:
    found = x509.load_pem_x509_certificate(files()[path]).extensions
    constraints = found.get_extension_for_class(x509.NameConstraints)
    assert constraints.critical
    return {each.value for each in constraints.value.permitted_subtrees}


@pytest.mark.parametrize(
    ("first", "allowed", "refused"),
    [
        ("b1", "b99 10.1.2.3 fd00::7 any.internal", "b100"),
        ("node01", "node02 node10", "bank.com"),
        ("b1.prod.acme.com", "other.prod.acme.com", "www.acme.com"),
        ("b1.acme.com", "other.acme.com", "notacme.com"),
        ("q1.co.uk", "q2.co.uk", "bank.co.uk"),
        ("acme.com", "b2.acme.com", "bank.com"),
        ("203.0.113.7", "203.0.113.200 192.168.1.1", "203.0.112.7"),
        ("2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"),
        ("b1 --allow 198.51.100.7", "198.51.100.7", "198.51.100.8"),
        ("10.0.0.1 --allow Acme.com", "b2.acme.com", "b2"),
    ],
)
def test_only_machines_with_names_like_the_first_can_be_added(capsys, first, allowed, refused) -> None:
    assert (init(first), init(f"--add {allowed}")) == (0, 0)
    before = files()
    assert init(f"--add 10.9.9.9 {refused}") == 1
    assert "--allow" in capsys.readouterr().err
    assert files() == before


def test_clients_refuse_what_a_stolen_key_signs_for_other_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    def handshake(name: str, trusted: str = "ca-browser.crt") -> None:
        issued = Authority(CLUSTER / "admin/certs").broker([name])
        serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        serving.load_cert_chain(issued.certificate, issued.key)
        trusting = ssl.create_default_context(cafile=CLUSTER / "admin" / trusted)
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = trusting.wrap_bio(back, there, server_hostname=name)
        for side in (client, serving.wrap_bio(there, back, server_side=True)):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        client.do_handshake()

    assert init("b1") == 0
    monkeypatch.setattr(Authority, "check_names", lambda *_: None)
    handshake("b2", "ca.crt")
    for name in ("b2", "10.1.2.3", "fd00::7"):
        handshake(name)
    for refused in (("bank.com", "ca.crt"), ("bank.com",), ("203.0.113.7",), ("2001:db8::1",)):
        with pytest.raises(ssl.SSLCertVerificationError, match="permitted subtree"):
            handshake(*refused)
    assert init("--renew --allow 203.0.113.0/24") == 0
    handshake("203.0.113.7")


def test_a_further_network_changes_only_what_browsers_trust(capsys) -> None:
    assert init("b1") == 0
    before = files()
    assert init("--renew --allow 203.0.113.0/24") == 0
    assert "ca-browser.crt has changed" in capsys.readouterr().err
    assert files()["admin/ca.crt"] == before["admin/ca.crt"]
    assert (init("--renew --allow acme.com"), init("--add 203.0.113.7")) == (0, 0)
    assert domains("admin/ca-browser.crt") > domains() > {"acme.com"}
    assert all(isinstance(each, str) for each in domains()), "gRPC refuses constraints on addresses"


def test_an_authority_is_widened_in_a_step_of_its_own_and_keeps_its_key(capsys) -> None:
    assert init("b1") == 0
    before = files()
    assert init("--add q.acme.com --allow acme.com") == 2
    assert init("--renew --allow acme.com") == 0
    assert "Give it to all clients" in capsys.readouterr().err
    assert "acme.com" in domains() == domains("b1/ca.crt") > {"b1", "b2"}
    authority = x509.load_pem_x509_certificate(files()["admin/ca.crt"])
    x509.load_pem_x509_certificate(before["b1/broker.crt"]).verify_directly_issued_by(authority)
    assert init("--add q.acme.com") == 0


def test_an_authority_without_constraints_stays_so() -> None:
    assert init("b1") == 0
    (CLUSTER / "admin/certs/ca.crt").unlink()
    before = Authority(CLUSTER / "admin/certs").certificate.read_bytes()
    assert (init("--renew --allow acme.com"), init("--add bank.com,203.0.113.7")) == (0, 0)
    assert files()["admin/certs/ca.crt"] == before


SSH = """#!/bin/sh
[ "$2" = BatchMode=yes ] || exit 9
[ -d "machines/$4" ] || { echo "no route to $4" >&2; exit 255; }
DESTDIR="$PWD/machines/$4" exec sh -c "$5"
"""
"""In place of the network: each machine is a folder."""


@pytest.mark.skipif(shutil.which("sha256sum") is None, reason="the machines run Linux")
def test_a_renewal_installs_on_each_machine_that_it_reaches_and_fails_for_the_rest(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("bin").mkdir()
    for name, text in (("ssh", SSH), ("sudo", '#!/bin/sh\nshift; exec "$@"\n')):
        Path("bin", name).write_text(text)
        Path("bin", name).chmod(0o700)
    monkeypatch.setenv("PATH", f"{Path('bin').absolute()}:{os.environ['PATH']}")
    assert init("b1 b2 b3") == 0
    assert install("cluster/b3").returncode == 0
    for host in ("b2", "b3"):  # b1 is down, and b2 has the files of another machine
        shutil.copytree("root", f"machines/{host}")
    before = files(Path("machines"))
    assert init("--renew --install") == 1
    assert re.search(r"on b1 \(no route to b1\), b2 \(.*another machine", capsys.readouterr().err)
    assert files(Path("machines")) == before | {"b3/etc/millpond/broker.crt": files()["b3/broker.crt"]}
    assert files(Path("machines")) != before
    assert init("--renew b3 --install") == 0
