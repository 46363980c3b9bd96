"""Tests that need several hosts, emulated hardware or a long run."""
