"""Dataset formats: read and write preference, SFT and prompt data in the formats of other tools.

`read` detects the format and reports every unusable row; `write` reports what the target format loses.
"""

from preftune.config.choices import OnError
from preftune.data.dataset import Dataset, DroppedRow
from preftune.data.formats.identity import prompt_key, split_by_prompt
from preftune.data.formats.order import strict_pairs
from preftune.data.formats.reader import read, read_prompts
from preftune.data.formats.table import FORMATS, PROMPT_FORMATS
from preftune.data.formats.writers import TARGETS, WriteReport, require_writable_path, write
from preftune.data.reasons import REASONS
from preftune.data.tables.columns import Columns

__all__ = [
    "FORMATS",
    "PROMPT_FORMATS",
    "REASONS",
    "TARGETS",
    "Columns",
    "Dataset",
    "DroppedRow",
    "OnError",
    "WriteReport",
    "prompt_key",
    "read",
    "read_prompts",
    "require_writable_path",
    "split_by_prompt",
    "strict_pairs",
    "write",
]
