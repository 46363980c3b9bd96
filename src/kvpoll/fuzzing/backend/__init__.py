"""The driver for an SGLang backend without schedulers, whose ranks are real processes.

``declaration`` says how a backend is set up, and ``built_in`` has SGLang's and kvpoll's. The driver
with schedulers uses these too.

Then read in this order: ``orders`` has what the driver and a rank exchange, ``backend_driver``
plays the scheduler, and ``backend_rank`` calls the backend.
"""
