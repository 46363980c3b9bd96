"""Proxies, unauthenticated clients, full disks and signals."""
