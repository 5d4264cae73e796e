"""Benchmarks with real daemons, run by `meshd demo bench`.

Entry points: `mesh.run`, `formation.run`, `sites.main` and `transfer.main`. May import `meshd` and
the rest of the lab, except `cli`, `chaos` and `failover`.
"""
