"""The HTTP gateway: a JSON API for messages, groups, queues, tasks and administration, and the console.

A request takes this way:

1. `server` reads it from the connection, and `app` finds its `Operation`.
2. `callers` checks where it comes from, and `gateway` picks the connection for its credential.
3. `bodies` reads its body within the limits, and `requests` parses body and query into typed values.
4. A handler in `routes/` calls the SDK. `app` encodes the result, or `errors` the failure.

The docstrings of the handlers, and of the types that they take and return, are the text of `/openapi.json`
(see `openapi`). Changing one changes what users see.
"""
