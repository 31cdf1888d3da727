"""Code that runs in sandboxed processes. It needs only the standard library; `judges.programs` starts it."""

from preftune.judges.sandbox.modules import MODULES

__all__ = ["MODULES"]
