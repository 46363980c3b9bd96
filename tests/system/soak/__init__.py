"""Leaks under long runs and malformed input."""
