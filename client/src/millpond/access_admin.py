"""The earlier name of `millpond.admin.access`."""

from millpond.admin.access import *  # noqa: F403 - all that it had
