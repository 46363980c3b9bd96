"""Makes cases: draws them from a seed, and shrinks those that fail."""
