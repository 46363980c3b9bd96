"""Rules that an engine's scheduler follows, shared by the adapters and the simulated engines."""
