"""The SGLang adapter. SGLang loads ``plugin``, which registers the classes of ``backend``."""
