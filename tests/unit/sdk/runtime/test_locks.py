"""An interrupt never leaves a lock held."""

import subprocess
import sys

PROGRAM = """
import signal
from millpond._runtime.locks import reentrant_lock

signal.signal(signal.SIGALRM, signal.default_int_handler)
for _ in range(500):
    lock = reentrant_lock()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0002)
        enter_for_ever(lock)
    except KeyboardInterrupt:
        assert not lock._is_owned()
"""
ENTER = """
def enter_for_ever(lock):
    while True:
        with lock, lock:
            pass
"""


def test_an_interrupt_at_any_instant_leaves_the_lock_free():
    subprocess.run([sys.executable, "-c", ENTER + PROGRAM], check=True, timeout=100)
