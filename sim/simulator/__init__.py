"""One run in virtual time: the clock, network, transport, bootstrap servers and engines of a simulated cluster."""
