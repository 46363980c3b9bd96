"""Real servers behind the engines' Rust frontends: ``make test-frontends``."""
