"""Work that takes several runs: plans, seed campaigns, shrinking, replay, the known races and the mutants."""
