"""The watcher on real stock servers. Needs `make test-watch`."""
