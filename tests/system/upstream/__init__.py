"""The fuzzer's claims about other projects, against their released code."""
