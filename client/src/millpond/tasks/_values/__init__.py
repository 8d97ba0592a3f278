"""Stores a value as JSON, with a *shape* beside it that says what the JSON does not.

To find the shape, the value is encoded and decoded again. Then what was *sent* is compared with what was
*read*, part by part. A reader decodes the JSON as its annotation says, and then applies the shape.

Arguments, results, step results, signals and messages have one rule: where the annotation is missing or says
`Any`, a value keeps its type. But a sender cannot choose a class. So in an argument, a signal or a message, a
class of the program is rejected unless the annotation names it at that place.

Restoring never imports a module of the program, since the names of classes come from stored data.

`storing` writes values, and `restoring` reads them. They share `shape`, `classes`, `handles`, `frames`,
`subclasses` and `annotations`.
"""
