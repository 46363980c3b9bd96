"""The SGLang adapter: ``make test-adapter ENGINE=sglang``."""
