"""Judges, which score responses: reward models, rule-based rewards, reward servers and LLM-as-a-judge."""
