"""Hosts as network namespaces, with the real NIXL and Mooncake."""
