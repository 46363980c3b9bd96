"""Long searches for planted mistakes: ``make test-planted``."""
