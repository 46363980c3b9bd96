"""Faults and probes that an SGLang server imports."""
