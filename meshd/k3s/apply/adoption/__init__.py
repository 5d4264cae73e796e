"""Adopt a k3s that runs under its own service, and release it again.

`survey` reads the cluster and `local` this machine. `flags` and `risks` judge them, and `switch`
moves k3s between the services. They may import k3s' `launch`, `client`, `install` and `datadir`.
"""
