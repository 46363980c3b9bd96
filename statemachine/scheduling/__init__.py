"""Holds the scheduling rules that the adapters and the simulated engines share."""
