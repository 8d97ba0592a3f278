"""Makes and checks all that a release consists of, in dist/VERSION. It publishes nothing."""

from __future__ import annotations

import argparse
import hashlib
import shutil
import sys
import tempfile
from pathlib import Path

from deploy import address
from deploy.release import parts
from deploy.release.parts import Build, Failed, NotMade
from deploy.version import ROOT, is_release, last_release_in_changelog, version_of

REQUIRED = {"sdist": parts.sdist, "wheel": parts.wheel}
OPTIONAL = {"chart": parts.chart, "image": parts.image, "go": parts.go_module, "manual": parts.manual}
CHECKSUMS = "SHA256SUMS"


def check_tree(root: Path, version: str) -> None:
    """Raise Failed if the changelog lacks a tagged release, or a file lacks the public address."""
    if is_release(version) and last_release_in_changelog(root) != version:
        raise Failed(f"the newest release in CHANGELOG.md must be `## {version}`")
    url = address.address_of(root)
    stale = address.changes(root, url, address.image_of(root)) if url else {}
    if stale:
        names = ", ".join(str(path.relative_to(root)) for path in stale)
        raise Failed(f"these files lack the address {url}: {names}. Run `make address` again")


def write_checksums(directory: Path) -> None:
    """List every file as `sha256sum --check` reads it."""
    lines = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(directory.iterdir())
    ]
    (directory / CHECKSUMS).write_text("".join(lines), encoding="utf-8")


def make_parts(build: Build, without: list[str]) -> list[str]:
    """Make each part, say what became of it, and return the names of those that were not made."""
    missing = []
    for name, make in (REQUIRED | OPTIONAL).items():
        try:
            if name in without:
                raise NotMade("left out by --without")
            outcome = make(build)
        except NotMade as why:
            missing.append(name)
            outcome = f"NOT MADE: {why}"
        print(f"{name:7} {outcome}", flush=True)
    return missing


def release(parent: Path, without: list[str]) -> None:
    """Leave the files in `parent`/VERSION, but only if all have passed their checks."""
    version = version_of(ROOT)
    print(f"millpond {version}", flush=True)
    check_tree(ROOT, version)
    with tempfile.TemporaryDirectory(prefix="millpond-release-") as work:
        build = Build(ROOT, version, Path(work))
        build.out.mkdir()
        missing = make_parts(build, without)
        write_checksums(build.out)
        shutil.copytree(build.out, parent / version, dirs_exist_ok=True)
        for path in (parent / version).iterdir():
            if not (build.out / path.name).exists():  # of an earlier run, and not in the checksums
                path.unlink()
    print(f"The files and their {CHECKSUMS} are in {parent / version}. Nothing was published.")
    if missing:
        print(f"INCOMPLETE: it lacks {', '.join(missing)}.")
    if not is_release(version):
        print("NOT A RELEASE: that needs a tag such as v1.2.3 on this commit, and no uncommitted change.")
    if not address.address_of(ROOT):
        print(
            "NO PUBLIC ADDRESS: the parts have no links, and Go cannot fetch the module. See `make address`."
        )
    check_complete(version, missing, without)


def check_complete(version: str, missing: list[str], without: list[str]) -> None:
    """Raise Failed if the release of a tag lacks a part that nobody asked to leave out."""
    lacking = [name for name in missing if name not in without]
    if lacking and is_release(version):
        raise Failed(f"install what is missing, or pass RELEASE_ARGS='--without {' '.join(lacking)}'")


def main() -> int:
    """The command; its exit status."""
    parser = argparse.ArgumentParser(prog="python -m deploy.release", description=__doc__)
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="in place of dist")
    parser.add_argument("--without", nargs="+", default=[], choices=OPTIONAL, help="parts to leave out")
    options = parser.parse_args()
    try:
        release(options.out, options.without)
    except (Failed, address.Refused, OSError, ValueError) as error:
        print(f"release: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
