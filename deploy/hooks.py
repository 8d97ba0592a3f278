"""What Hatch adds to the package as it builds: the extras, the links, and the module with the version.

Hatch finds the two classes by their bases. Neither writes to the source tree, which may be read-only.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface
from packaging.tags import platform_tags

MACOS_MIN: Final = 15
"""The first version for which google-re2 has wheels on every Python."""
VERSION_MODULE: Final = "_millpond_version.py"
"""It lies beside the packages, so that an editable installation has it too, each environment its own."""

_CODE: Final = r"(?P<code>```.*?```|`[^`\n]*`)"
_BEFORE_TARGET: Final = r"""(?P<before>\]\(|\b(?:src|href)=")"""
_RELATIVE_TARGET: Final = r"""(?![a-z]+:|[#/])(?P<target>[^)"\s]+)"""
_CODE_OR_LINK: Final = re.compile(f"{_CODE}|{_BEFORE_TARGET}{_RELATIVE_TARGET}", re.DOTALL)
_PICTURES: Final = (".gif", ".jpg", ".png", ".svg")


def has_kafka_wheels(platforms: Iterable[str]) -> bool:
    """Whether aiokafka and google-re2 have wheels for a system that takes these platform tags."""
    parts = [each.split("_") for each in platforms]
    if macos := [int(each[1]) for each in parts if each[0] == "macosx"]:
        return max(macos) >= MACOS_MIN
    return not any(each[0] == "musllinux" for each in parts)


def with_absolute_links(markdown: str, address: str, revision: str) -> str:
    """Point relative links to the repository, since a package index has none of its files."""

    def absolute(found: re.Match[str]) -> str:
        if found["code"]:
            return found["code"]
        view = "raw" if found["target"].endswith(_PICTURES) else "blob"
        return f"{found['before']}{address}/{view}/{revision}/{found['target']}"

    return _CODE_OR_LINK.sub(absolute, markdown)


class Metadata(MetadataHookInterface):
    """Fills in the fields that pyproject.toml calls dynamic, except for the version."""

    def update(self, metadata: dict[str, Any]) -> None:
        metadata["optional-dependencies"] = self._extras()
        root = Path(self.root)
        readme = (root / "README.md").read_text(encoding="utf-8")
        settings = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))
        address = settings["tool"]["millpond"]["address"]
        if address:
            is_release = re.fullmatch(r"[0-9.]+", metadata["version"])
            revision = f"v{metadata['version']}" if is_release else "HEAD"
            readme = with_absolute_links(readme, address, revision)
            metadata["urls"] = {
                "Source": address,
                "Documentation": f"{address}/blob/{revision}/docs/index.md",
                "Changelog": f"{address}/blob/{revision}/CHANGELOG.md",
                "Issues": f"{address}/issues",
            }
        metadata["readme"] = {"content-type": "text/markdown", "text": readme}

    def _extras(self) -> dict[str, list[str]]:
        """`all` leaves out the Kafka gateway where its libraries would need a compiler.

        A marker in a requirement cannot say that, since none tells Alpine from other Linux.
        """
        extras = dict(self.config["extras"])
        if not has_kafka_wheels(platform_tags()):
            extras["all"] = [each.replace(",kafka,", ",") for each in extras["all"]]
        return extras


class VersionModule(BuildHookInterface):  # type: ignore[type-arg]  # their number varies with Hatch's release
    """Adds the module from which `millpond.__version__` comes to a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._directory = TemporaryDirectory()
        module = Path(self._directory.name, VERSION_MODULE)
        text = f'"""The version of this build of millpond."""\n\nVERSION = "{self.metadata.version}"\n'
        module.write_text(text, encoding="utf-8")
        build_data["force_include"][str(module)] = VERSION_MODULE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._directory.cleanup()
