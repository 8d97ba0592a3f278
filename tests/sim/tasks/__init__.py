"""The rules of tasks, run by callers and workers of several releases that die or stall at any call.

`world` has the processes and the queue, `programs` the releases, `actors` what the processes do, `judge` the
invariants, and `mutants` a planted bug for each.
"""
