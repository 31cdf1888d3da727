"""Rollouts with vLLM: the server process, its HTTP client and weight transfer."""
