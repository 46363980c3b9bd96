"""Checks the protocol's tables with TLC, beside the explorer."""
