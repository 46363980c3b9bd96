"""The real NIXL and Mooncake on a mock CUDA driver."""
