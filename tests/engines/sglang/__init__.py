"""The SGLang adapter: ``make test-sglang``."""
