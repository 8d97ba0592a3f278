"""Finishes what released SDKs have stored and sent (rule J9). It is all that remains of their protocol.

Their callers and workers changed a job in several calls, and repaired the gaps with messages in the job's own
queue. Such statuses, histories and messages keep arriving from queues, backups and outboxes. New ones are
made only for released workers that may still run: a guard's next look, a fence, and the copy of a signal.
"""
