"""The driver for an SGLang backend without schedulers, whose ranks are real processes.

Read in this order: ``orders`` has what the driver and a rank exchange, ``backend_driver`` plays the
scheduler, and ``backend_rank`` calls the backend.
"""
