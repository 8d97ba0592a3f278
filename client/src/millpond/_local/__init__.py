"""Runs broker processes on this machine, for `millpond.testing` and `millpond up`.

The package writes the brokers' configuration files, finds free ports, and starts and stops the processes.
Only `certificates` imports a package from outside of the standard library.

`machines` writes configuration files for other machines, for `millpond init`.
"""
