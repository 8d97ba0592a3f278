"""The log cleaner at the usual priority. At its own, it takes minutes on a machine that tests keep busy."""

import sys

PROGRAM = """
from millpond_broker import log_cleaner
log_cleaner.lower_priority = lambda: None
log_cleaner.main()
"""
COMMAND = (sys.executable, "-P", "-c", PROGRAM)
