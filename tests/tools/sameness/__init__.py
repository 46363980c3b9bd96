"""Lists the branches of ``statemachine/`` that only real engines execute."""
