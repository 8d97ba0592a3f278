"""The routes of the HTTP gateway: one module for each subject.

A module has the types of its requests and answers, its handlers, and at its end `OPERATIONS`, which `app`
collects. (`schemas` is the exception: it imitates Confluent's API, and routes by itself.) The docstrings of
the handlers and of those types are the text of the OpenAPI document.
"""
