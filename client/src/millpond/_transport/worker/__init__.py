"""The worker's network side: streams to brokers, replies to requests, and health checks."""
