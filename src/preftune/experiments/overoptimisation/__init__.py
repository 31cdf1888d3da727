"""Reward model over-optimisation (reward hacking): the proxy reward against a gold reward, across checkpoints."""
