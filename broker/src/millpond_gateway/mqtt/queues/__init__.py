"""Work queues as `$queue/…`. `WorkQueues` implements what `mqtt/queue_port.py` asks of them."""

from millpond_gateway.mqtt.queues.work_queues import WorkQueues

__all__ = ["WorkQueues"]
