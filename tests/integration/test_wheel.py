"""The built wheel, installed bare: what it answers without any dependency, and what it loads.

What an import costs, and what it needs, is part of the promise: the package and its command want
the standard library only, the embedded queue neither grpc nor pysyncobj.
"""

from __future__ import annotations

import email
import json
import subprocess
import sys
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from deploy import hooks

pytestmark = pytest.mark.new_interpreter

ROOT = Path(__file__).parents[2]

SITE_HOOKS = {"sitecustomize", "usercustomize", "_distutils_hack"}
"""What a Python may load as it starts, before us (the last comes with setuptools)."""

LOADED = """
import json, sys
{statement}
print(json.dumps(sorted(sys.modules)), file=sys.stderr)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this checkout, built with the build backend that is installed."""
    made = tmp_path_factory.mktemp("wheel")
    build = ["wheel", "--no-build-isolation", "--no-deps", "--wheel-dir", str(made), str(ROOT)]
    run(Path(sys.executable), "-m", "pip", "--disable-pip-version-check", *build)
    (path,) = made.glob("*.whl")
    return path


@pytest.fixture(scope="module")
def bare(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bin directory of an environment that holds the wheel and nothing else, not even pip."""
    home = tmp_path_factory.mktemp("bare")
    venv.create(home, with_pip=False, symlinks=True)
    python = home / "bin" / "python"
    install = ["--disable-pip-version-check", "--python", str(python), "install", "--no-deps"]
    run(Path(sys.executable), "-m", "pip", *install, "--no-index", "--no-compile", str(wheel))
    return python.parent


def run(program: Path, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
    """Run to the end, outside the checkout's reach, and expect that exit status."""
    done = subprocess.run(
        [program, *arguments], cwd="/", capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done


def version_in(wheel: Path) -> str:
    """It differs from `millpond.__version__` once there is a commit after this environment was installed."""
    return wheel.name.split("-")[1]


def loaded_by(python: Path, statement: str) -> set[str]:
    """The modules that are loaded after a statement in a fresh process."""
    done = run(python, "-I", "-c", LOADED.format(statement=statement))
    modules: list[str] = json.loads(done.stderr)
    return set(modules)


def foreign(modules: set[str]) -> set[str]:
    """The top-level packages among them that are neither the standard library's nor our version."""
    standard = sys.stdlib_module_names | SITE_HOOKS | {"__main__", "_millpond_version"}
    return {name.partition(".")[0] for name in modules} - standard


def ours(modules: set[str]) -> set[str]:
    return {name for name in modules if name.partition(".")[0].startswith("millpond")}


def test_the_wheel_holds_all_packages_their_type_markers_and_the_licence(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    assert {"millpond/py.typed", "millpond_broker/py.typed", "millpond/v1/errors_pb2.pyi"} <= names
    for name in ("main.js", "vendor/preact/preact.umd.js", "vendor/preact/LICENSE"):
        assert f"millpond_gateway/http/static/{name}" in names
    top = {name.partition("/")[0] for name in names}
    metadata = f"millpond-{version_in(wheel)}.dist-info"
    assert top == {"millpond", "millpond_broker", "millpond_gateway", hooks.VERSION_MODULE, metadata}
    assert f"{metadata}/licenses/LICENSE" in names


def test_the_package_loads_the_standard_library_only(bare: Path) -> None:
    modules = loaded_by(bare / "python", "import millpond")
    assert foreign(modules) == {"millpond"}
    assert ours(modules) == {
        "millpond",
        "millpond._platform",
        "millpond._platform.lazy",
        "millpond.wire",
        "millpond.wire.records",
        "millpond.wire.records.record",
    }
    assert foreign(loaded_by(bare / "python", "import millpond.sync")) == {"millpond"}


def test_a_client_loads_the_admin_client_only_when_that_is_used() -> None:
    python = Path(sys.executable)
    assert "millpond.admin" not in loaded_by(python, "from millpond.sync import connect")
    assert "millpond.admin" in loaded_by(python, "import millpond.sync; millpond.admin.Admin")


def test_the_command_loads_the_standard_library_only(bare: Path) -> None:
    modules = loaded_by(bare / "python", "from millpond.cli import main; main(['--help'])")
    assert foreign(modules) == {"millpond"}
    expected = {
        "_platform",
        "_platform.lazy",
        "_platform.system",
        "cli",
        "wire",
        "wire.records",
        "wire.records.record",
    }
    assert ours(modules) == {"millpond", *(f"millpond.{name}" for name in expected)}


def test_the_command_answers_for_help_and_version(bare: Path, wheel: Path) -> None:
    for program, first in ((bare / "millpond", []), (bare / "python", ["-m", "millpond"])):
        assert run(program, *first, "--help").stdout.startswith("usage: millpond")
        assert run(program, *first, "--version").stdout == f"millpond {version_in(wheel)}\n"


def test_a_command_that_is_not_there_is_one_line_and_a_usage_error(bare: Path) -> None:
    done = run(bare / "millpond", "brokr", "--config", "x.toml", status=2)
    assert done.stdout == ""
    assert done.stderr.count("\n") == 1
    assert "millpond --help" in done.stderr


def test_a_command_whose_extra_is_missing_says_what_to_install(bare: Path) -> None:
    done = run(bare / "millpond", "broker", "--config", "x.toml", status=2)
    assert done.stderr == "millpond broker needs the broker extra: pip install 'millpond[broker,cli]'\n"
    done = run(bare / "millpond", "topic", "list", status=2)
    assert done.stderr == "millpond topic needs the cli extra: pip install 'millpond[cli]'\n"
    assert done.stdout == ""


def test_a_reader_that_stops_early_is_no_failure(bare: Path) -> None:
    """As in `millpond --help | true`: exit 0, and not a word on stderr."""
    with subprocess.Popen(
        [bare / "millpond", "--help"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(timeout=60) == 0


def test_the_embedded_queue_without_its_dependencies_says_which_one_is_missing(bare: Path) -> None:
    done = run(bare / "python", "-I", "-c", "from millpond import embedded", status=1)
    assert "ModuleNotFoundError: No module named" in done.stderr


def test_the_embedded_queue_loads_no_transport_no_raft_and_no_codec() -> None:
    modules = loaded_by(Path(sys.executable), "from millpond import embedded")
    assert "millpond_broker.storage.log" in modules
    assert foreign(modules) == {"crc32c", "millpond", "millpond_broker", "mmh3"}


@pytest.mark.parametrize(
    ("platforms", "has_kafka"),
    [
        (["manylinux_2_28_x86_64", "linux_x86_64"], True),
        (["musllinux_1_2_aarch64", "linux_aarch64"], False),
        (["macosx_15_0_arm64", "macosx_11_0_arm64"], True),
        (["macosx_14_0_arm64", "macosx_10_16_universal2"], False),
    ],
)
def test_all_has_the_kafka_gateway_only_where_that_needs_no_compiler(monkeypatch, platforms, has_kafka):
    monkeypatch.setattr(hooks, "platform_tags", lambda: platforms)
    found = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["metadata"]["hooks"][
        "custom"
    ]
    hooks.Metadata(str(ROOT), found).update(metadata := {})
    assert ("kafka" in metadata["optional-dependencies"]["all"][0]) is has_kafka


def metadata_of(wheel):
    with zipfile.ZipFile(wheel) as archive:
        (path,) = (each for each in archive.namelist() if each.endswith(".dist-info/METADATA"))
        return email.message_from_bytes(archive.read(path))


def requirements(wheel):
    return [Requirement(each) for each in metadata_of(wheel).get_all("Requires-Dist")]


def required_versions(wheel: Path, name: str, **environment: str) -> list[SpecifierSet]:
    """The versions of a package that the wheel's extras require in this environment."""
    extras = metadata_of(wheel).get_all("Provides-Extra")
    return [
        each.specifier
        for each in requirements(wheel)
        for extra in extras
        if each.name == name and each.marker.evaluate(environment | {"extra": extra})
    ]


def test_re2_is_required_only_on_the_pythons_that_it_accepts(wheel: Path) -> None:
    """Poetry resolves for every Python that a project allows, which usually includes Python 4."""
    assert required_versions(wheel, "google-re2", python_version="3.15")
    assert not required_versions(wheel, "google-re2", python_version="4.0")


@pytest.mark.parametrize(
    ("system", "machine", "is_held_back"),
    [("linux", "x86_64", False), ("darwin", "arm64", False), ("darwin", "x86_64", True)],
)
def test_only_intel_macs_get_an_old_cryptography(wheel, system, machine, is_held_back):
    environment = {"sys_platform": system, "platform_machine": machine}
    (versions,) = set(required_versions(wheel, "cryptography", **environment))
    assert ("43.0.0" in versions, "50.0.0" in versions) == (True, not is_held_back)

    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if line.startswith("cryptography==")]
    (pin,) = (each for each in pins if each.marker.evaluate(environment))
    pinned = str(pin.specifier).removeprefix("==")
    assert pinned in versions
    assert (pinned in SpecifierSet("<49")) == is_held_back


def test_the_bound_for_intel_macs_comes_last_so_that_uv_does_not_apply_it_elsewhere(wheel):
    first, *_, last = (each for each in requirements(wheel) if each.name == "cryptography")
    assert ("50.0.0" in first.specifier, "50.0.0" in last.specifier) == (True, False)
