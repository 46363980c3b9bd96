"""What an operator sees of an endpoint: health, metrics, logs, traces and monitored invariants."""
