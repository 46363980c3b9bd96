"""Real child processes, with their clock, messages and network namespace."""
