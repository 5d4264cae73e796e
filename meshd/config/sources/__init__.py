"""Read the configuration from files, kairos-agent, the kernel command line and the environment.

Entry point: `files.read_sources`. May import the sibling packages `parse`, `schema`, `validate`.
"""
