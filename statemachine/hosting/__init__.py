"""Rules for the hosts of a rank: the control plane, health checks and the bootstrap server."""
