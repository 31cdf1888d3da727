"""Export a model as GGUF (for llama.cpp, Ollama and LM Studio), as a merged checkpoint, or as a LoRA adapter."""
