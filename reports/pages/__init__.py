"""The invariant matrix and the state diagrams, which released subcommands also print."""
