"""The base of the built-in transports: posted writes, and the thread that performs them for each
peer.
"""
