"""Suites that run on the simulator, on real processes and on every transport."""
