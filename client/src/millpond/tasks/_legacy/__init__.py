"""Finishes what legacy SDKs have stored and sent (rule J9). This code is frozen: it gets no new features.

A *legacy SDK* is a published millpond from before jobs had owners. Its callers and workers changed a job in
several calls, and repaired the gaps with messages in the job's own queue. Such statuses, histories and
messages keep arriving from queues, backups and outboxes.

Today's SDK makes new ones only for legacy workers that may still run: a guard's next check, a fence, and
the copy of a signal. What legacy SDKs write themselves is decided by `_jobs.owner.legacy_writes`, which has
to run in the broker.
"""
