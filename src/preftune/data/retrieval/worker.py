"""The process that parses documents, so that a parser's crash, hang or memory use never reaches the caller.

It reads one path per line and writes one result per line, both as JSON.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from preftune.data.retrieval.documents import parse_document
from preftune.errors import UserError
from preftune.language import message_to_json

MAX_MEMORY_BYTES = 4 * 2**30


def parse_to_json(path: Path) -> dict[str, Any]:
    """Return a document's passages and notices, or the reason why it is unreadable."""
    try:
        passages, notices = parse_document(path)
    except UserError as error:
        return error_to_json(error)
    return {
        "passages": [[passage.heading, passage.text] for passage in passages],
        "notices": list(map(message_to_json, notices)),
    }


def error_to_json(error: UserError) -> dict[str, Any]:
    """Serialize an error without the file's path."""
    return {"error": message_to_json(error.what), "fix": message_to_json(error.fix)}


def serve(seconds_per_file: int) -> None:
    """Parse files until the input ends."""
    with suppress(ValueError, OSError):  # the limit may already be lower
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # native parsers may print
    for line in sys.stdin:
        signal.alarm(seconds_per_file)  # without a handler, it also ends native code
        result = parse_to_json(Path(json.loads(line)))
        signal.alarm(0)
        print(json.dumps(result), file=results, flush=True)


if __name__ == "__main__":
    serve(int(sys.argv[1]))
