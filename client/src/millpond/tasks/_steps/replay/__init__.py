"""Keeps a pass consistent with what earlier passes have stored.

- `paths`: whether a branch has left the stored path, and the changes that a deploy has declared.
- `order`: the order in which the body gets outcomes.
- `lineage`: tells the body's asyncio tasks apart.
- `numbering`: names for steps that come several times.
- `in_tests`: when the test fixture replays a body.
"""
