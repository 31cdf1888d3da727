"""Launching runs elsewhere: background jobs on this machine, and Ray clusters."""
