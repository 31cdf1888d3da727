"""What somebody gives in a form: its texts, and questions for models as pasted lines or a table."""

from __future__ import annotations

from pathlib import Path

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import FormData, UploadFile

from preftune.data import formats
from preftune.errors import UserError


def texts_in(form: FormData) -> dict[str, str]:
    """The fields of a form without its files."""
    return {name: value for name, value in form.items() if isinstance(value, str)}


async def save_questions(folder: Path, form: FormData) -> Path | None:
    """Keep the fields `table` and `questions` of a form as a file in the folder; None if both are empty.

    Raises UserError where the table cannot be read.
    """
    table, pasted = form.get("table"), texts_in(form).get("questions", "")
    if isinstance(table, UploadFile) and table.filename:
        name, content = "questions" + "".join(Path(table.filename).suffixes[-2:])[:20].lower(), await table.read()
    elif pasted.strip():  # cells that are copied from a spreadsheet have tabs between them
        name, content = (
            "questions.tsv" if "\t" in pasted else "questions.txt",
            pasted.strip().replace("\r\n", "\n").encode(),
        )
    else:
        return None
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / name
    file.write_bytes(content)
    try:
        if not (await run_in_threadpool(formats.read_prompts, str(file))).examples:
            raise UserError(
                "there is no question in this file",
                fix="Write one on each line, or give a table with a column of questions.",
            )
    except UserError:
        file.unlink()
        raise
    return file
