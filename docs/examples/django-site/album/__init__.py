"""A photo album: the project and its one app."""
