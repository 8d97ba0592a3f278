"""The earlier name of `millpond.admin.traces`."""

from millpond.admin.traces import *  # noqa: F403 - all that it had
