"""Applies the adapters' startup checks to published deployment commands."""
