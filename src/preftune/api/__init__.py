"""The Python API: the functions and classes that `import preftune` exposes. The commands are built on them."""
