"""The lock for imports that a method of the SDK defers to its first call, so that programs start quickly.

Such an import can happen in any thread. A fork during it would leave the child with a half-imported module
whose lock nobody releases, so a fork waits for this lock.

Import only modules of the SDK under it. They may not take it while they are imported, and must be importable
while Python exits. `tests/architecture/test_startup.py` checks both.
"""

import threading
from typing import Final

from millpond._platform.system import at_fork

importing: Final = threading.RLock()

# Handlers run in reverse before a fork. One that waits for another thread must be registered after this one.
at_fork(before=importing.acquire, after_in_parent=importing.release, after_in_child=importing.release)
