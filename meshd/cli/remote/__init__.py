"""Work from the operator's own computer, over SSH: `--via` and `meshd deploy`.

The entry points are `via.with_via` and `deploy.deploy`. They may import any lower layer of meshd,
but must not need Linux or root. The machines never depend on this package.
"""
