"""`meshd adopt` and `meshd release`. `first_server` has the part that only `--new` does.

`meshd.cli` loads them on demand. They may import any lower layer of meshd.
"""
