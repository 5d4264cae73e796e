"""Help for the user: examples, hints after usage errors, and `meshd manual`.

`meshd.cli` is the entry point. These modules may import any lower layer of meshd.
"""
