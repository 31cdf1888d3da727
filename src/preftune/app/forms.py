"""Form parsing: text fields, and questions given as pasted lines or as an uploaded table."""

from __future__ import annotations

from pathlib import Path

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import FormData, UploadFile

from preftune.data import formats
from preftune.errors import UserError


def text_fields(form: FormData) -> dict[str, str]:
    """Return the fields of a form that are not files."""
    return {name: value for name, value in form.items() if isinstance(value, str)}


async def save_questions(folder: Path, form: FormData) -> Path | None:
    """Save the form's `table` or `questions` field as a file in `folder`. Returns None if both are empty.

    Raises UserError if the table cannot be read.
    """
    table = form.get("table")
    pasted = text_fields(form).get("questions", "")
    if isinstance(table, UploadFile) and table.filename:
        name = "questions" + "".join(Path(table.filename).suffixes[-2:])[:20].lower()
        content = await table.read()
    elif pasted.strip():
        name = "questions.tsv" if "\t" in pasted else "questions.txt"  # spreadsheet cells are pasted with tabs
        content = pasted.strip().replace("\r\n", "\n").encode()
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
