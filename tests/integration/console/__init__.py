"""The console in a real browser. This is a package so that the browser ends with its last test."""
