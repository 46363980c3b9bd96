"""Runs many cases in parallel, and groups their violations."""
