"""Plans and repeats runs: seed campaigns, shrinking, replay, the known races and the mutants."""
