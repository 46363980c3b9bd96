"""The vLLM adapter: ``make test-vllm``."""
