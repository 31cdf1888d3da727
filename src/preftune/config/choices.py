"""Enumerated setting values shared by the CLI, configs and the Python API. This module has no heavy imports."""

import re
from typing import Literal

OnError = Literal["auto", "stop", "skip"]
"""What to do with invalid rows: auto drops up to 1% of all rows, stop allows none, skip drops all."""
Precision = Literal["auto", "fp32", "bf16"]
"""The floating-point format of matrix multiplications."""
SystemTurns = Literal["keep", "join"]
"""How system turns are handled: join moves their text into the first user turn if the template has no such role."""
ExportFormat = Literal["gguf", "merged", "adapter"]
"""The format in which a trained model is exported."""


CUSTOM_FUNCTION_SETTINGS = ("loss", "advantages", "logits")
"""Settings that name a custom function, whose parameters become settings of the method."""


def is_code_reference(word: str) -> bool:
    """Return whether a value refers to custom code, as `file.py:name` or `module:name`."""
    return re.fullmatch(r"[\w./\\-]+(?<!/):[A-Za-z_]\w*", word) is not None
