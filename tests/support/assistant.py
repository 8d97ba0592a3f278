"""The example `assistant` with a model that needs no download, and that a test can hold in mid-answer."""

from __future__ import annotations

import shutil
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "assistant"

FAKE_MODEL = """
import os, time

def words(question):
    for number, word in enumerate(question.split()):
        while number == 2 and os.path.exists("hold"):
            time.sleep(0.02)
        yield f"{word}{os.environ.get('ACCENT', '')} "

def vectors(texts):
    if "poison" in texts:
        raise ValueError("the model cannot take this")
    return [[len(text), len(texts)] for text in texts]
"""


def copy_example(directory: Path) -> None:
    shutil.copytree(EXAMPLE, directory, dirs_exist_ok=True)
    (directory / "model.py").write_text(FAKE_MODEL)
