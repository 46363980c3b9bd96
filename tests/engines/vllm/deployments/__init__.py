"""Further models, caches and routers: ``make test-deployments ENGINE=vllm``."""
