"""The adapters for serving engines: a package for each engine, and the modules that both share."""
