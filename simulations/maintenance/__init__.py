"""Simulator of upgrades and reboots: the real rules, with modelled machines, etcd and gossip.

The entry point is `__main__.py`. It imports the pure parts of `meshd.k3s.maintenance`, and `roles`.
Files, drains and the installer are modelled; their own tests cut the power at each disk write.
"""
