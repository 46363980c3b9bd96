"""Control messages between ranks: their format (messages), their delivery (plane), and liveness
probes (heartbeat).
"""
