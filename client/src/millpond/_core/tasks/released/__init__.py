"""Finishes what released SDKs have stored and sent (rule J9). It is all that remains of their protocol.

Their callers and workers changed a job in several calls, and repaired the gaps with messages in the job's own
queue. Such statuses, journals and messages keep arriving from queues, backups and outboxes. Nothing here
makes new ones, except that a guard schedules its own next look, and that a pass fences a released one.
"""
