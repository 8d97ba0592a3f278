"""Sets the project's public address: `make address URL=https://HOST/OWNER/NAME`.

The address is kept in pyproject.toml, and the package's links are made from it at each build. Go, Helm,
Docker and MkDocs cannot read it there, so this program writes it into their files.
"""

from __future__ import annotations

import argparse
import re
import sys
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
GO_DIRECTORY: Final = "client/go"
GO_FILES: Final = (
    "client/go/**/*.go",
    "client/go/go.mod",
    "bench/go/*.go",
    "bench/go/go.mod",
    "docs/connect/go.md",
)
"""Those that may name the Go module. The stubs do not: their .proto files have no `go_package`."""
VALUES: Final = "deploy/helm/millpond/values.yaml"

_HOST: Final = r"[a-z0-9]+(?:-+[a-z0-9]+)*(?:\.[a-z0-9]+(?:-+[a-z0-9]+)*)+"
_URL: Final = re.compile(rf"https://{_HOST}(/[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9_-])?)+")
_IMAGE_PART: Final = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_IMAGE: Final = re.compile(rf"({_HOST}:[0-9]+/)?{_IMAGE_PART}(/{_IMAGE_PART})*")


class Refused(Exception):
    """Why the address cannot be set. Nothing has been changed."""


def address_of(root: Path) -> str:
    """Return the URL of the public repository, or "" if there is none."""
    return str(tomllib.loads(_read(root / "pyproject.toml"))["tool"]["millpond"]["address"])


def go_module_of(root: Path) -> str:
    """Return the path by which programs import the Go client."""
    return _one_match(root / GO_DIRECTORY / "go.mod", r"^module (\S+)$")[1]


def image_of(root: Path) -> str:
    """Return the image's name, without a tag."""
    return _one_match(root / VALUES, r"^  repository: (\S+)")[1]


def checked_url(text: str) -> str:
    """Return an address without a final `/` or `.git`. Raises Refused unless Go can use it as a path."""
    url = text.removesuffix("/").removesuffix(".git")
    if not _URL.fullmatch(url):
        raise Refused(
            f"{text!r} is not the address of a repository: write https://HOST/OWNER/NAME,"
            " with the host in lower case, and without user, port or query"
        )
    return url


def changes(root: Path, url: str, image: str) -> dict[Path, str]:
    """Return the new text of each file that does not have this address and image yet. Raises Refused."""
    if not _IMAGE.fullmatch(image):
        raise Refused(
            f"{image!r} cannot name an image: give IMAGE=REGISTRY/NAME, in lower case, without a tag"
        )
    # For each file: what comes before the value, the value that is there, and the new one.
    places = (
        ("pyproject.toml", r"^address = ", r'"[^"]*"', f'"{url}"'),
        ("mkdocs.yml", r"^repo_url: ", r'"[^"]*"', f'"{url}"'),
        ("deploy/docker/Dockerfile", r"image\.source=", r'"[^"]*"', f'"{url}"'),
        ("deploy/helm/millpond/Chart.yaml", r"^home: ", r'"[^"]*"', f'"{url}"'),
        ("deploy/helm/millpond/Chart.yaml", r"^sources: ", r"\[.*\]", f'["{url}"]'),
        (VALUES, r"^  repository: ", r"\S+", image),
        ("SECURITY.md", r"^The repository ", r".*", f"is <{url}>."),
    )
    texts: dict[Path, str] = {}
    for name, before, value, new in places:
        path = root / name
        found = _one_match(path, f"{before}({value})", texts.get(path))
        texts[path] = found.string[: found.start(1)] + new + found.string[found.end(1) :]
    old_module = go_module_of(root)
    new_module = f"{url.removeprefix('https://')}/{GO_DIRECTORY}"
    for pattern in GO_FILES:
        for path in root.glob(pattern):
            texts[path] = _read(path).replace(old_module, new_module)
    return {path: text for path, text in texts.items() if text != _read(path)}


def _one_match(path: Path, pattern: str, text: str | None = None) -> re.Match[str]:
    found = list(re.finditer(pattern, text or _read(path), re.MULTILINE))
    if len(found) != 1:
        raise Refused(f"{path} should have one line that matches `{pattern}`, and has {len(found)}")
    return found[0]


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise Refused(f"{path} cannot be read: {error.strerror}") from None


def main(arguments: list[str] | None = None, root: Path = ROOT) -> int:
    """The command; its exit status."""
    parser = argparse.ArgumentParser(prog="python -m deploy.address", description=__doc__)
    parser.add_argument("url", help="of the repository: https://HOST/OWNER/NAME")
    parser.add_argument("--image", default="", help="the image's name; by default HOST/OWNER/NAME")
    options = parser.parse_args(arguments)
    try:
        url = checked_url(options.url)
        image = options.image or url.removeprefix("https://").lower()
        texts = changes(root, url, image)
        for path in texts:
            _check_writable(path)
    except Refused as refused:
        print(f"address: {refused}; nothing was changed", file=sys.stderr)
        return 2
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")
    print(f"address    {url}")
    print(f"Go module  {go_module_of(root)}")
    print(f"image      {image}")
    if not options.image:
        print("If your registry is at another host, run this again with IMAGE=REGISTRY/OWNER/NAME.")
    print(f"{len(texts)} files were changed.")
    return 0


def _check_writable(path: Path) -> None:
    try:
        path.open("r+b").close()
    except OSError as error:
        raise Refused(f"{path} cannot be written: {error.strerror}") from None


if __name__ == "__main__":
    sys.exit(main())
