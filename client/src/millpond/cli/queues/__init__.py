"""The subcommands of `millpond queue`, which `commands/queue.py` assembles."""
