"""`make address` on a copy of the files that it writes, and what the package and a release make of it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml

from deploy import address, hooks
from deploy.release.__main__ import check_complete, check_tree
from deploy.release.parts import Failed

URL = "https://example.org/Team/millpond"
FILES = ("pyproject.toml", "mkdocs.yml", "SECURITY.md", "docs/connect/go.md", "deploy/docker/Dockerfile")
CHART = "deploy/helm/millpond"


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    for name in ("client/go", "bench/go", CHART):
        shutil.copytree(address.ROOT / name, tmp_path / name)
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(address.ROOT / name, tmp_path / name)
    return tmp_path


def contents(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def files_with(text: str, root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path, data in contents(root).items() if text.encode() in data}


def test_one_command_sets_the_address_everywhere_and_can_change_it(copy):
    first_module = address.go_module_of(copy)
    importers = files_with(first_module, copy)
    assert address.main(["https://old.example/a/b"], copy) == 0
    assert address.image_of(copy) == "old.example/a/b"
    assert address.main([f"{URL}.git", "--image", "registry.example:5000/millpond"], copy) == 0
    assert files_with(first_module, copy) | files_with("old.example", copy) == set()
    assert files_with("example.org/Team/millpond/client/go", copy) == importers
    assert files_with(URL, copy) == {*FILES, f"{CHART}/Chart.yaml"} - {"docs/connect/go.md"}
    chart = yaml.safe_load((copy / CHART / "Chart.yaml").read_text())
    assert (chart["home"], chart["sources"], address.address_of(copy)) == (URL, [URL], URL)
    assert address.image_of(copy) == "registry.example:5000/millpond"


def test_bad_input_changes_nothing(copy, capsys):
    before = contents(copy)
    urls = ("", "example.org/a", "http://example.org/a", "https://example.org", "https://example.org:8443/a")
    urls += ("https://ann@example.org/a", "https://example.org/a?b", "https://example.org/../a", f'{URL}"\n')
    for arguments in (*([url] for url in urls), [URL, "--image", "millpond:1"], [URL, "--image", "Pond"]):
        assert address.main(arguments, copy) == 2
        assert "nothing was changed" in capsys.readouterr().err
    assert contents(copy) == before


def test_a_file_without_its_line_changes_nothing(copy, capsys):
    (copy / "SECURITY.md").write_text("# Security\n")
    before = contents(copy)
    assert address.main([URL], copy) == 2
    assert "SECURITY.md" in capsys.readouterr().err
    assert contents(copy) == before


def test_the_links_of_the_package_lead_to_the_files_of_its_release(copy):
    address.main([URL], copy)
    unchanged = "[b](#b) [c](https://c.example) `d[0](e)`\n```py\nf[0](g)\n```\n"
    (copy / "README.md").write_text(f'[a](docs/a.md#x) ![p](p.png) <img src="q.svg"> {unchanged}')
    metadata = {"version": "1.2.3"}
    hooks.Metadata(str(copy), {"extras": {"all": []}}).update(metadata)
    assert metadata["urls"]["Source"] == URL
    assert metadata["readme"]["text"] == (
        f"[a]({URL}/blob/v1.2.3/docs/a.md#x) ![p]({URL}/raw/v1.2.3/p.png)"
        f' <img src="{URL}/raw/v1.2.3/q.svg"> {unchanged}'
    )


def test_the_release_of_a_tag_fails_without_a_part_unless_that_is_left_out():
    check_complete("1.2.4.dev5+g0a1b2c3d", ["image"], [])
    check_complete("1.2.3", ["image"], ["image"])
    with pytest.raises(Failed, match="--without image"):
        check_complete("1.2.3", ["chart", "image"], ["chart"])


def test_a_release_needs_its_heading_in_the_changelog_and_one_address(copy):
    address.main([URL], copy)
    (copy / "CHANGELOG.md").write_text("## 1.2.3 (2027-01-31)\n")
    check_tree(copy, "1.2.3")
    with pytest.raises(Failed, match="CHANGELOG"):
        check_tree(copy, "1.2.4")
    shutil.copy(address.ROOT / "mkdocs.yml", copy)
    with pytest.raises(Failed, match=r"mkdocs\.yml"):
        check_tree(copy, "1.2.3")
