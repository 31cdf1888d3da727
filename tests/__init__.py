"""Tests."""

import os

os.fsync = lambda descriptor: (
    None
)  # thousands of tiny runs would wait for the disk; tests of durability look at the calls
