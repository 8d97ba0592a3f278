"""This product beside others, in one run: `make compare`.

`settings.py` says what is measured. `systems/` has one file for each system, with its servers and a client of
one shape (`system.py`). `client.py` is the process that does a work with such a client, `turns.py` lets the
systems take turns, `report.py` draws the tables, and `page.py` fills docs/about/benchmarks.md.
"""
