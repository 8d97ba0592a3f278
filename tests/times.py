"""Lists the slowest files and tests of the latest runs, from the reports that the Makefile has pytest write.

python -m tests.times [COUNT]
"""

import sys
from collections import Counter
from pathlib import Path
from xml.etree.ElementTree import parse

REPORTS = Path(__file__).parents[1] / "build" / "times"


def main(count=20):
    files, tests = Counter(), Counter()
    for report in sorted(REPORTS.glob("*.xml")):
        for case in parse(report).iter("testcase"):
            place = f"{report.stem}: {case.get('classname')}"
            function = case.get("name").partition("@")[0].partition("[")[0]
            files[place] += float(case.get("time"))
            tests[f"{place} {function}"] += float(case.get("time"))
    if not files:
        sys.exit("No times are recorded yet: run `make test` or `.ci/run` first.")
    for heading, seconds_by_name in ("files", files), ("tests, each with all its cases", tests):
        print(f"\nThe slowest {heading}, in seconds:")
        for name, seconds in seconds_by_name.most_common(int(count)):
            print(f"{seconds:7.1f}  {name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
