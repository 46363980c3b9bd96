"""Implements the decode side of the protocol.

Start with ``receiver``; the other modules are its parts.
"""
