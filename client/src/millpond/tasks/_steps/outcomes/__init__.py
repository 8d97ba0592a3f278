"""How a step ends, and what the body gets of that.

- `results`: turns a stored outcome into a value or an exception.
- `errors`: exceptions as stored data, and back.
- `placeholders`: what stands for a value that is not stored.
- `failures`: when a failure becomes final.
"""
