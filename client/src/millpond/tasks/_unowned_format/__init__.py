"""Finishes the jobs that were stored without owners (rule J9). This code is frozen: it gets no new features.

A *legacy SDK* is a published millpond from before jobs had owners. Its callers and workers changed a job in
several calls, and repaired the gaps with messages in the job's own queue. Such statuses, histories and
messages keep arriving from queues, backups and outboxes.
"""
