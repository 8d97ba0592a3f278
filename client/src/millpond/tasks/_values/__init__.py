"""Stores a value as JSON, with a *shape* beside it that says what the JSON does not.

To find the shape, the value is encoded and decoded again. Then what was *sent* is compared with what was
*read*, part by part. A reader decodes the JSON as its annotation says, and then applies the shape.

The result of a step gets its types back, also where the annotation is missing or says `Any`. So does the
result of a task. An argument, a signal or a message that would lose its type there is rejected. `untyped` has
the exception: a few standard types, for parameters without an annotation.

Restoring never imports a module, since the names of classes come from stored data.

`storing` writes values, and `restoring` reads them. They share `shape`, `classes` and `annotations`.
"""
