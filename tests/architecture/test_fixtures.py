"""A common fixture means the same in all files of a folder."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
COMMON = re.compile(r"^@pytest\w*\.fixture.*\n(?:async )?def (client|topic|cluster)\(", re.MULTILINE)


def test_only_a_conftest_defines_client_topic_or_cluster():
    assert COMMON.search((TESTS / "integration" / "conftest.py").read_text(encoding="utf-8"))
    assert not [path for path in TESTS.rglob("test_*.py") if COMMON.search(path.read_text(encoding="utf-8"))]
