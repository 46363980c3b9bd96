"""Faults and probes that a vLLM server imports."""
