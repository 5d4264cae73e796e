"""Upgrade k3s and reboot machines, one machine at a time.

`controller.MaintenanceController` runs on the membership controller's leader and gives the turns.
`agent.MaintenanceAgent` runs on every machine and follows its orders. May import the other packages
of `meshd.k3s` and lower layers, but not `meshd.k3s.controller`.
"""
