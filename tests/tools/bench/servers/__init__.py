"""Measurements on real servers, which run in an engine's environment."""
