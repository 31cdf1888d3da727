"""Abstention and calibration: probe what a model knows, and build data that teaches it to abstain, not hallucinate."""
