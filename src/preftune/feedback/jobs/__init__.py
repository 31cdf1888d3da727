"""Launching and tracking work: background jobs as the web app starts them, and the list of all runs."""
