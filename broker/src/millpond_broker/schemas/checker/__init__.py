"""Checks schemas of each kind: whether one is valid, whether it can read data written with another, and
whether values match it.

The checks run in a child process (`__main__.py`), since schemas may be large, and their patterns slow. Only
that process needs the libraries. `process.py` and `pool.py` are the broker's side, and `messages.py` has what
the two sides exchange.
"""
