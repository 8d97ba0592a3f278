"""Runs broker processes on this machine, for `millpond.testing` and `millpond up`.

It writes their configuration files, finds free ports, and starts and stops the processes. It uses only the
standard library.

`machines` writes such files for other machines, for `millpond init`.
"""
