"""Each code block of `docs/operate` is run by some test."""

from pathlib import Path

from tests.support import recipes


def test_each_recipe_has_a_test() -> None:
    lacking = [f"{it.page}:{it.line}" for it, callers in recipes.callers_by_block().items() if not callers]
    assert not lacking, "run these blocks in a test, with recipe(PAGE, WORDS) of tests/support/recipes.py"


def test_a_block_that_no_test_takes_is_found_also_in_a_list(tmp_path: Path) -> None:
    (tmp_path / "page.md").write_text("```sh\nfirst\n```\n\n1. Then:\n\n    ```\n    second\n    ```\n")
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_it.py").write_text(
        'def test_it():\n    run(recipe("page.md", "first"))\n    # recipe("page.md", "second")\n'
    )
    found = recipes.callers_by_block(tmp_path, tmp_path / "tests")
    assert {block.text: callers for block, callers in found.items()} == {
        "first\n": ["tests/test_it.py::test_it"],
        "second\n": [],
    }
