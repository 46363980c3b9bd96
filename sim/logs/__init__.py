"""From an engine's log to its first error, its set-up faults and the known races that can have
produced it.

messages: the transfer errors that SGLang and vLLM log. reading: streams the lines of a log that may
    hold one.
search: finds those lines. records: unwraps a JSON record. exports: splits a JSON document into such
    records.
errors: recognizes any crash or exception. history: the errors of one server, and which it has
    survived.
figures: compares a failed allocation with the free memory that the log reports.
diagnosis: tells causes from consequences, and ranks the races.
Each race names its messages in its scenario file, under ``logs``.
"""
