"""The failover benchmark: how long an application is away for a client on the LAN after a fault."""
