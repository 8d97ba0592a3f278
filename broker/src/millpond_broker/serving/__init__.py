"""The services for clients: produce, fetch, and administration."""
