"""The sessions of MQTT clients: their state while connected, and how the cluster stores them.

- `session` is the state of a connected client. Its parts are `incoming`, `outgoing`, `progress` and `writer`.
- `stored` is the form in which a session is kept, and `table` opens, stores and closes sessions.
- `keeper` maintains the sessions of offline clients, with `deadlines` and `uptime`.

A session is *persistent* if it outlives its connection, and otherwise *transient*.
"""
