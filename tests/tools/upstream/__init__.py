"""Measures what the fuzzer finds in the engines' released code."""
