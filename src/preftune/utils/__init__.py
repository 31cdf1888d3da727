"""Utilities without a subject of their own: devices, HTTP, atomic writes, signals, progress and redaction."""
