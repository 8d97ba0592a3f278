"""`millpond.tasks` beside Celery and Dramatiq, in one run: `make bench BENCH=tasks`.

`contenders.py` has a row for each system, with its servers and its workers. `apps/` has the same application
for each framework, and `orders.py` its argument. `caller.py` is the process that enqueues and waits, and
`memory.py` measures what kept results cost.
"""
