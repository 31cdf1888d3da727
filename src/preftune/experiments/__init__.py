"""Two research workflows: weak-to-strong generalisation and reward over-optimisation."""
