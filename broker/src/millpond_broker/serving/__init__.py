"""The services for clients: produce, fetch, and administration.

Nothing here knows gRPC. `broker.py` builds the services, and the modules of `rpc/` convert their messages.
"""
