"""Tests that run on whichever engine is installed."""
