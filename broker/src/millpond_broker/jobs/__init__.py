"""The owners of jobs on this broker: one for each partition of an app's state topic that it leads.

The rules are the SDK's `_core.tasks.owner`, which directories and tests run too. This package gives an owner
its partition, its queues and the other owners.
"""
