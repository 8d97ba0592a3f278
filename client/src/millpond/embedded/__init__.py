"""A durable, partitioned queue stored in a local directory.

It runs the broker's storage engine inside your process, so it needs no server.

```py
from millpond import embedded

with embedded.open("jobs") as queue:
    queue.produce(b"customer-7", b"order created")  # on disk when it returns
    for record in queue.consume("billing", timeout=1.0):  # resumes after the last commit
        handle(record)
        queue.commit("billing", record)
```

Only one process at a time can open a queue. Other processes can write to it with `producer`. All methods are
thread-safe. This package does not require grpc or pysyncobj.
"""

from millpond._platform import system
from millpond.wire import errors as _errors

if not system.IS_POSIX:  # the broker's storage cannot even be imported there
    raise _errors.InvalidRequest(reason=system.NEEDS_POSIX.format("the embedded queue"))

from millpond.embedded._consumer import Consumer
from millpond.embedded.lazy_table import LazyTable
from millpond.embedded.opening import open  # noqa: A004 - users write embedded.open
from millpond.embedded.producing import Producer, producer
from millpond.embedded.queue import Queue
from millpond.embedded.single_messages import WorkCounts
from millpond.embedded.stats import GroupStats, PartitionStats, QueueStats
from millpond.embedded.table import Table
from millpond.embedded.worker import Worker

__all__ = [
    "Consumer",
    "GroupStats",
    "LazyTable",
    "PartitionStats",
    "Producer",
    "Queue",
    "QueueStats",
    "Table",
    "WorkCounts",
    "Worker",
    "open",
    "producer",
]
