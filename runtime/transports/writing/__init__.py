"""The base of the built-in transports: descriptors, posted writes, and a thread for each peer."""
