"""What the commands and the Python API share: options, argument parsing, console output and preloading."""
