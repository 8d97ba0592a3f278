"""The private parts of the classes that a client returns, such as producers and tables."""
