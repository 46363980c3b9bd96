"""Ranks on the real NIXL and Mooncake, each in a process of its own."""
