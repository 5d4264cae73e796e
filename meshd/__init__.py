"""A daemon that turns identical machines with one cloud-config into an HA k3s cluster."""

__version__ = "0.3.0"
