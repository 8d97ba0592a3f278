"""The compact form of records that only wait (rule Q17).

`store` has the `Shelf`, which is part of the stored progress and consists of pages (`page`). A leader adds an
index by key (`keys`). What is shelved and woken when is decided in `placement`.
"""
