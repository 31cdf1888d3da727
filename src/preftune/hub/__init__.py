"""Model downloads from the Hugging Face Hub and ModelScope."""
