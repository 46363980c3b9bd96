"""The driver for an SGLang backend without schedulers, whose ranks are real processes."""
