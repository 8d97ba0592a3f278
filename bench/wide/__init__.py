"""Each feature through each interface, with failing and piled-up work: `python -m bench.wide`.

It prints CPU time and broker requests per item, at two sizes. A cost that grows with the size, or is far
above that of the group's first row, shows a slow path. CPU time is that of all processes together, and varies
with the machine's load. Requests hardly do.

`stage.py` measures, and the other modules have the groups of rows.
"""
