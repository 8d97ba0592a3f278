"""The parts of a release. Each function makes one, checks that it carries the version, and says what it made.

All are made from the unpacked sdist, which shows that the sdist is complete.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy import address
from deploy.version import VARIABLE, GitFailed, git, is_release

COMMAND_SECONDS_MAX: Final = 1800
"""The slowest command is the first build of the image, which downloads everything."""
VERSION_LABEL: Final = "org.opencontainers.image.version"
SOURCE_LABEL: Final = "org.opencontainers.image.source"


class Failed(Exception):
    """A part is wrong, or a program that makes it has failed."""


class NotMade(Exception):
    """This machine cannot make a part. The text says why."""


@dataclass(frozen=True)
class Build:
    """One run of the release command."""

    root: Path
    """The checkout."""
    version: str
    work: Path
    """A temporary directory outside the checkout."""

    @property
    def out(self) -> Path:
        """Where the finished files go."""
        return self.work / "out"

    @property
    def source(self) -> Path:
        """The unpacked sdist."""
        return self.work / f"millpond-{self.version}"

    @property
    def image(self) -> str:
        """The image's name and tag. A tag cannot have a `+`; the chart replaces it in the same way."""
        return f"{address.image_of(self.root)}:{self.version.replace('+', '_')}"

    def run(self, *command: str | Path) -> str:
        """Return the output of a command, which sees neither the checkout nor the caller's cluster."""
        hidden = ("MILLPOND_", "PYTHONPATH")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(hidden)}
        shown = " ".join(map(str, command))
        try:
            done = subprocess.run(
                command,
                cwd=self.work,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=COMMAND_SECONDS_MAX,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Failed(f"`{shown}` has not ended in {COMMAND_SECONDS_MAX} s") from None
        if done.returncode:
            raise Failed(f"`{shown}` ended with status {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def can_run(self, *command: str) -> bool:
        """Whether the program is installed, and this command succeeds."""
        try:
            self.run(*command)
        except (Failed, FileNotFoundError):
            return False
        return True


def semver(version: str) -> str:
    """Spell a version as Helm demands: 1.2.4.dev5+g0a1b2c3d is 1.2.4-dev.5+g0a1b2c3d."""
    return version.replace(".dev", "-dev.", 1)


def sdist(build: Build) -> str:
    """The source package. It is unpacked for the other parts."""
    if shutil.which("uv") is None:
        raise Failed("uv is not on the path; `make release` installs it")
    _uv_build(build, "--sdist", build.root)
    archive = _made(build, f"millpond-{build.version}.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(build.work, filter="data")
    strays = ", ".join(_untracked_files(build))
    if not strays:
        return archive.name
    if is_release(build.version):
        raise Failed(f"the sdist would have files that are not committed: {strays}")
    return f"{archive.name}, WITH FILES THAT ARE NOT COMMITTED: {strays}"


def wheel(build: Build) -> str:
    """The wheel. It is installed into a new environment, where it runs a broker."""
    _uv_build(build, "--wheel", build.source)
    made = _made(build, f"millpond-{build.version}-py3-none-any.whl")
    python = build.work / "venv/bin/python"
    build.run("uv", "venv", "--python", sys.executable, "venv")
    pinned = ("--constraint", build.source / "constraints.txt")
    build.run("uv", "pip", "install", "--python", python, *pinned, f"{made}[broker,cli]")
    said = build.run(python.with_name("millpond"), "--version")
    _expect("the wheel's --version", said, f"millpond {build.version}")
    listed = json.loads(build.run(python, "-I", build.source / "deploy/release/trial.py"))
    _expect("the version in `cluster brokers`", listed["version"], build.version)
    return f"{made.name}, installed and run"


def chart(build: Build) -> str:
    """The Helm chart, whose pods run the image of this version."""
    if shutil.which("helm") is None:
        raise NotMade("helm is not on the path")
    versions = ("--version", semver(build.version), "--app-version", build.version)
    build.run("helm", "package", build.source / "deploy/helm/millpond", *versions, "--destination", build.out)
    made = _made(build, f"millpond-{semver(build.version)}.tgz")
    required = ("--set", "clusterSecret=secret,security.required=true")
    build.run("helm", "lint", "--strict", made, *required)
    described = build.run("helm", "show", "chart", made)
    _expect("the chart's appVersion", _values_of("appVersion", described), {build.version})
    rendered = build.run("helm", "template", made, *required)
    _expect("the chart's images", _values_of("image", rendered), {build.image})
    labels = _values_of("app.kubernetes.io/version", rendered)
    _expect("the chart's version labels", labels, {build.image.rpartition(":")[2]})
    return made.name


def image(build: Build) -> str:
    """The container image. It stays in the engine."""
    if not build.can_run("docker", "info"):
        raise NotMade("no Docker engine answers")
    options = (
        *("--tag", build.image),
        *("--build-arg", f"{VARIABLE}={build.version}"),
        *("--network", os.environ.get("MILLPOND_BUILD_NETWORK", "default")),
        *("--file", str(build.source / "deploy/docker/Dockerfile")),
    )
    build.run("docker", "build", *options, build.source)
    labels = json.loads(
        build.run("docker", "image", "inspect", "--format={{json .Config.Labels}}", build.image)
    )
    _expect("the image's version label", labels.get(VERSION_LABEL), build.version)
    _expect("the image's source label", labels.get(SOURCE_LABEL, ""), address.address_of(build.root))
    said = build.run("docker", "run", "--rm", "--network=none", build.image, "--version")
    _expect("the image's --version", said, f"millpond {build.version}")
    return f"{build.image}, in the Docker engine"


def go_module(build: Build) -> str:
    """The Go module is published by a tag. This compiles it, and returns the tag's name."""
    module = address.go_module_of(build.root)
    major = int(build.version.partition(".")[0])
    if major >= 2 and not module.endswith(f"/v{major}"):
        raise NotMade(f"Go takes version {major} only from a module whose path ends in /v{major}")
    go = ("go", "-C", str(build.source / address.GO_DIRECTORY))
    if not build.can_run(*go, "list", "-m"):
        raise NotMade("there is no Go here of the version in go.mod")
    build.run(*go, "build", "-buildvcs=false", "./...")
    if not is_release(build.version):
        return f"{module} compiles; a release gets the tag {address.GO_DIRECTORY}/vX.Y.Z"
    return f"{module} compiles; give this commit the tag {address.GO_DIRECTORY}/v{build.version}"


def manual(build: Build) -> str:
    """The manual as a site, with the version at the foot of each page."""
    if importlib.util.find_spec("mkdocs") is None:
        raise NotMade("mkdocs is not installed")
    footer = f"millpond {build.version}"
    settings = build.source / "release.yml"
    settings.write_text(f"INHERIT: mkdocs.yml\ncopyright: {footer}\n", encoding="utf-8")
    site = build.work / f"millpond-manual-{build.version}"
    build.run(sys.executable, "-m", "mkdocs", "build", "--config-file", settings, "--site-dir", site)
    if footer not in (site / "index.html").read_text(encoding="utf-8"):
        raise Failed("the manual does not show the version")
    made = build.out / f"{site.name}.tar.gz"
    with tarfile.open(made, "w:gz") as files:
        files.add(site, site.name)
    return made.name


def _uv_build(build: Build, kind: str, tree: Path) -> None:
    """Build one package. Only a version that the caller has given is passed on: else the build finds it."""
    given = [f"{VARIABLE}={build.version}"] if os.environ.get(VARIABLE) else []
    options = ("--python", sys.executable, "--no-create-gitignore", "--out-dir", build.out)
    build.run("env", *given, "uv", "build", kind, *options, tree)


def _untracked_files(build: Build) -> list[str]:
    """The files of the sdist that git does not know. Without git, there is no way to tell."""
    try:
        tracked = git(build.root, "ls-files", "-z").decode().split("\0")
    except GitFailed:
        return []
    packed = {path.relative_to(build.source).as_posix() for path in build.source.rglob("*") if path.is_file()}
    return sorted(packed - {*tracked, "PKG-INFO"})


def _made(build: Build, name: str) -> Path:
    path = build.out / name
    if not path.exists():
        raise Failed(f"{name} was not made; there are {sorted(each.name for each in build.out.iterdir())}")
    return path


def _values_of(key: str, yaml: str) -> set[str]:
    """The plain values that a key has anywhere in Helm's output."""
    return set(re.findall(rf'(?m)^\s*{re.escape(key)}: "?([^"\s]+)"?$', yaml))


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failed(f"{what}: found {found!r}, expected {expected!r}")
