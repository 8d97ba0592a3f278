"""The operating system and the process. The broker imports this package too."""
