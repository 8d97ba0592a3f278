"""The earlier name of `millpond.admin.queue_contents`."""

from millpond.admin.queue_contents import *  # noqa: F403 - all that it had
