"""Helpers for the tests of both engines."""
