"""Measures how late the event loop is, which delays everything that runs on it, and the CPU use.

The loop is late if something blocks it: a long computation, a slow file, or too much work at once.

`app` runs `measure_loop_lag`.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from millpond_broker.observe.metrics import BrokerMetrics

INTERVAL_SECONDS: Final = 1.0
"""The interval of the measurement, which costs next to nothing. A single delay that is shorter may be missed,
but repeated ones show.
"""


async def measure_loop_lag(metrics: BrokerMetrics, interval_seconds: float = INTERVAL_SECONDS) -> None:
    """Measure until cancelled: sleep, and record how much later than requested the loop continues."""
    loop = asyncio.get_running_loop()
    while True:
        due = loop.time() + interval_seconds
        cpu_before = time.process_time()
        await asyncio.sleep(interval_seconds)
        lag = max(0.0, loop.time() - due)
        metrics.loop_lag_last_seconds = lag
        metrics.loop_lag_seconds.observe(lag)
        metrics.process_load.sample(lag, (time.process_time() - cpu_before) / (interval_seconds + lag))
