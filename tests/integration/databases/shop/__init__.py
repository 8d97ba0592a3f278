"""The Django project of these tests, and its one app."""
