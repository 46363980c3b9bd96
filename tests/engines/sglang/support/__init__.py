"""Helpers that run in a test's own process."""
