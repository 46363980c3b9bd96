"""GPU memory in transports: devices and streams, bounce buffers, and gather and scatter kernels."""
