"""Holds the rules that hosts follow for the control plane, health checks and bootstrap server."""
