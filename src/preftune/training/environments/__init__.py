"""Multi-turn (agentic) reinforcement learning: tool calling, and custom environments."""
