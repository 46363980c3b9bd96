"""Hosts a rank in a real process, with its loop, messages, lookups, heartbeats and writes."""
