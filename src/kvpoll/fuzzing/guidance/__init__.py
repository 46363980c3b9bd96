"""Branch coverage of the tested code, and the corpus of cases that a search keeps by it."""
