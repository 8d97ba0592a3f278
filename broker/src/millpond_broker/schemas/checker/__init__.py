"""What the kinds of schemas have to say: whether one is valid, and whether it reads what another has written.

All of it runs in a process of its own (`process.py`, `millpond_broker.schemas.checker`), since schemas may be
large, and patterns slow. Only that process needs the libraries.
"""
