"""The host of a rank in a real process: its loop, messages, lookups, heartbeats and writes."""
