"""The parts and the runner of ``make check-release``."""
