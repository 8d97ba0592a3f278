"""Work queues as `$queue/…`. `WorkQueues` implements the interface `Queues` of `mqtt/queue_port.py`.

- Names and formats: `names` parses topics, `messages` converts properties, and `answers` converts errors.
- Sending a job: `storing` writes it, and `first_jobs` limits a queue that has no workers yet.
- Working: `subscribers` has one `subscriber` for each subscription. Those of the same queue and group share a
  `source`, which is one worker of the cluster. `key_owners` spreads keys over them.
- Administration: `making` creates and changes queues, from `settings` or their `nested` form. `catalog` and
  `webhooks` store the settings, and `reports` shows them.
"""

from millpond_gateway.mqtt.queues.work_queues import WorkQueues

__all__ = ["WorkQueues"]
