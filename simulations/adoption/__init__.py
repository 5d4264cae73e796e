"""A simulator of adoptions: the model of `simulations.model`, with a k3s that ran before meshd.

The entry point is `world.run_seed`. It may import that model and meshd's pure rules.
"""
