"""The earlier name of `millpond.admin.queues`."""

from millpond.admin.queues import *  # noqa: F403 - all that it had
