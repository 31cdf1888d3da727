"""Config schemas, and their loading from YAML files and `key=value` overrides. Does not import torch."""
