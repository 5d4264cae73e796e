"""Failover of applications: take an unreachable machine out of its Services, and move its pods.

`detector` and `rule` decide, and are pure. `actions` writes to Kubernetes. `replicas` keeps two of
CoreDNS and Traefik. The entry point is `controller.run_failover`. docs/explanation/failover.md has
the safety rules.
"""
