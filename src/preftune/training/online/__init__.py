"""Online reinforcement learning (PPO, GRPO and others): the policy learns from its own responses, scored by a judge."""
