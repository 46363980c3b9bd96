"""Two real servers of an engine, prefill and decode, on this machine's CPU: for incidents, demonstrations and tests.

Read in this order: server (one server, a pair, a client), vllm and sglang (theirs), model (what they serve), cpu_stubs
(what SGLang imports and a CPU has not). Everything listens on loopback only.
"""
