"""What an engine serves to its operator about its endpoints: the admin port, readiness and exported
metrics.
"""
