"""Measures the watcher of stock engines. reports/results/watch.md has the method and the results.

* ``fuzzed`` records the fuzzer's cases, and ``score`` compares the alarms with their violations.
* ``demo`` shows a wrong answer of a stock vLLM being caught.
"""
