"""Implements the prefill side of the protocol.

Start with ``sender``; the other modules are its parts.
"""
