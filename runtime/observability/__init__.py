"""What an operator sees of an endpoint: its health, its traces, and the HTTP server for its
metrics.
"""
