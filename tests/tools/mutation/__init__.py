"""Chosen and mechanical mutants of the protocol, and a witness for each decision."""
