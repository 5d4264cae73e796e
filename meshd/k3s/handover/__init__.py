"""Moves the VIP and etcd's leadership between servers with as short a gap as is safe.

`planned` runs before k3s stops, `takeover` after the holder has died, and `bridge` keeps the VIP
while its Lease cannot be written. `shutdown` and `endpoints` prepare a machine for a reboot.
"""
