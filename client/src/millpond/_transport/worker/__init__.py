"""The worker's network side: streams to brokers, replies to requests, and health checks.

`message_source` is what `worker.py` uses. It runs the `streams` to the leaders, asks `queue_end` where to
start or stop, and registers with the `watchdog` for blocked event loops. `replies` answers requests. The
decisions are in `_core/worker/`.
"""
