"""Observes the tested code, and turns what it does into events that the invariants check."""
