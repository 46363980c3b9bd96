"""Searches for faults between the ranks and the transports: first contacts, names and restarts."""
