"""The earlier name of `millpond.admin.transactions`."""

from millpond.admin.transactions import *  # noqa: F403 - all that it had
