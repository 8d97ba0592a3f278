"""This product beside others, in one run: `make compare`.

`settings.py` says what is measured. `systems/` has one file for each system, with its servers and a client of
one shape (`system.py`). `client.py` is the process that does a work with such a client, and `turns.py` runs
those processes. `rounds.py` alternates the contenders and saves their results, `report.py` prints them, and
`page.py` fills docs/about/benchmarks.md and the README.
"""
