"""An OpenAI-compatible server for trained models, and a reward server."""
