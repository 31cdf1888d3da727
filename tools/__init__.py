"""Tools for developers: mutation testing, the docs site and checks with real models."""
