"""The simulator and the explorer find known races and mutants, and the reference holds."""
