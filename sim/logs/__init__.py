"""From an engine's log to the known races that can have produced it.

messages: the transfer errors that SGLang and vLLM log. reading: streams the lines of a log that may hold one.
diagnosis: groups them and ranks the races. Each race names its messages in its scenario file, under ``logs``.
"""
