"""The annotation web app: FastAPI with server-rendered pages, no build step and no external assets."""
