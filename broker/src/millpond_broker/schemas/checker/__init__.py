"""Checks schemas of each kind: whether one is valid, and whether it can read data written with another.

All of it runs in a process of its own (`process.py`, `millpond_broker.schemas.checker`), since schemas may be
large, and patterns slow. Only that process needs the libraries.
"""
