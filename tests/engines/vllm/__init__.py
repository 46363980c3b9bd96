"""The vLLM adapter: ``make test-adapter ENGINE=vllm``."""
