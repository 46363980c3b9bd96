"""Searches for KV and messages that reach the wrong request, replica or process."""
