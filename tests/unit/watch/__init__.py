"""The watcher, without an engine."""
