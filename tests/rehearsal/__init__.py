"""The GPU rehearsal: the real commands on a CPU, with every choice that a GPU makes."""
