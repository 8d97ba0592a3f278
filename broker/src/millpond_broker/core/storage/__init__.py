"""Decisions about stored batches, without any I/O. `storage` has the files.

batch_checks        whether a leader accepts a producer's batch
batch_changes       what a topic's settings change in that batch
producer_state      the latest batches of each producer, by which retries are recognized
idempotency_keys    the same for calls with an idempotency key
leader_epochs       where each leader epoch began
retention           which segments are deleted
compaction          which records compaction keeps, by the latest offsets in a `key_map`
segment_repair      which batches of another replica fit into a damaged log
"""
