"""The fuzzer on vLLM's scheduler, and the faulty connectors that it must catch."""
