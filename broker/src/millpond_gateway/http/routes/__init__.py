"""The routes of the HTTP gateway: one module for each subject."""
