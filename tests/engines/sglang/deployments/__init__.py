"""Further models, parallel layouts and routers: ``make test-deployments ENGINE=sglang``."""
