"""The failover simulator: meshd's rule and steps against a model of Kubernetes, in simulated time.

`python -m simulations.failover --seeds N` runs it. `scenarios` draws the faults from a seed,
`world` plays the daemons, `kubernetes` the cluster, and `checks` judges by what really happened.
"""
