"""Communication between brokers: interfaces, messages as values, and requests over streams.

Nothing here touches the network. `rpc/peers/` implements the interfaces and encodes the messages.
"""
