"""This machine as it is, read in one way for all callers."""
