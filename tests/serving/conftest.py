"""The server's tests share the app's fixtures."""

from tests.app.conftest import engine, fast_passwords, own_machine, postgres, quick_databases  # noqa: F401
