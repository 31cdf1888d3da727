"""Take a trained model along: download it, and read how to run it elsewhere."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal
from urllib.parse import quote
from zipfile import ZipFile, ZipInfo

from fastapi import APIRouter, Form, HTTPException, Request
from fastapi.responses import FileResponse, Response, StreamingResponse

from preftune.feedback.app import choices
from preftune.feedback.app.accounts import FormText, Reader, Starter, engine_of, go, note, show
from preftune.feedback.app.people import code_of, network_state, outside
from preftune.feedback.app.team import team_page
from preftune.feedback.jobs import background
from preftune.feedback.jobs.background import JOB_FILE
from preftune.runs.card import kind_of, ways_of
from preftune.runs.directory import FINAL
from preftune.runs.other_programs import TEXT

router = APIRouter(prefix="/take")

ADAPTER = "adapter"
"""The folder of the LoRA adapter in that of the model."""
READ_GGUF = ("Ollama", "LM Studio")
"""Programs that take a GGUF file and no folder."""
CHUNK = 2**20


@router.get("")
def take(request: Request, person: Reader, run: str) -> Response:
    """What there is to download, with its size, and how to run it."""
    state = request.app.state
    folder, manifest = choices.run_folder(state.runs, run)
    model, name, exported = folder / FINAL, file_name(run), choices.folder_beside(state.runs, run, "exported")
    size = lambda part: sum(file.stat().st_size for file in files_of(model, part))
    alone = 0 < size(ADAPTER) < size("whole")  # it may have a copy of the model that it was trained on
    files = {file.name: in_words(file.stat().st_size) for file in exported_files(exported, model)}
    may_export = state.training and person.role == "admin" and find_spec("gguf") is not None
    writes = kind_of(model) == TEXT
    return show(
        request,
        "take.html",
        person,
        run=run,
        title=choices.title(state.runs, run),
        name=name,
        base=manifest.config.get("model"),
        ways=[
            way for way in ways_of(model, f"./{name}", name) if way.name not in READ_GGUF or not (files or may_export)
        ],
        whole=in_words(size("whole")),
        adapter=in_words(size(ADAPTER)) if alone else "",
        writes=writes,
        files=files,
        answers=choices.kind_of(folder) == "answers",
        **_team(request, run),
        job=background.job(exported) if (exported / JOB_FILE).exists() else None,
        may_export=may_export,
    )


def _team(request: Request, run: str) -> dict[str, Any]:
    """The link to the page for the team, with a code for phones, and which model answers there."""
    page = team_page(engine_of(request))
    if page is None:
        return {"team": None}
    address, opens = outside(request, f"/team/{page.token}", network_state(request))
    other = choices.title(request.app.state.runs, page.run) if page.run != run else ""
    return {"team": {"address": address, "opens": opens, "code": code_of(address) if opens else None, "other": other}}


@router.get("/model.zip")
def download(request: Request, person: Reader, run: str, part: Literal["whole", "adapter"] = "whole") -> Response:
    """The model as a zip file, written while it is sent: nothing waits, and nothing is kept twice."""
    folder, _ = choices.run_folder(request.app.state.runs, run)
    files, name = files_of(folder / FINAL, part), file_name(run) + ("-adapter" if part == ADAPTER else "")
    if not files:
        raise HTTPException(404, "This model has no adapter.")
    root = folder / FINAL / ADAPTER if part == ADAPTER else folder / FINAL
    headers = {"Content-Disposition": f'attachment; filename="{name}.zip"'}
    return StreamingResponse(zipped(root, files, name), media_type="application/zip", headers=headers)


@router.post("/gguf")
def export(
    request: Request, person: Starter, run: FormText, weights: Annotated[Literal["q8_0", "f16"], Form()]
) -> Response:
    """Write the model as a GGUF file, in the background."""
    runs: Path = request.app.state.runs
    folder, _ = choices.run_folder(runs, run)
    exported, page = choices.folder_beside(runs, run, "exported"), f"/take?run={quote(run)}"
    command = ["export", str(folder), "--quantize", weights, "--output", str(exported)]
    background.start(exported, f"{choices.title(runs, run)}: GGUF", [command], {"page": page})
    note(request, person, "exported a model", {"run": run})
    return go(page)


@router.get("/file")
def download_file(request: Request, person: Reader, run: str, name: str) -> Response:
    """A GGUF file, or its Modelfile. A download that broke off goes on where it was."""
    folder, _ = choices.run_folder(request.app.state.runs, run)
    files = exported_files(choices.folder_beside(request.app.state.runs, run, "exported"), folder / FINAL)
    file = next((file for file in files if file.name == name), None)
    if file is None:
        raise HTTPException(404, "There is nothing to download yet.")
    return FileResponse(file, filename=name, media_type="application/octet-stream")


def exported_files(folder: Path, model: Path) -> list[Path]:
    """The GGUF files of a model and the Modelfile for Ollama. Those of an earlier state of the model are left out."""
    trained = (model / "config.json").stat().st_mtime
    return [
        file for file in (*sorted(folder.glob("*.gguf")), *folder.glob("Modelfile")) if file.stat().st_mtime >= trained
    ]


def file_name(run: str) -> str:
    """The run's name as a folder that every command line takes."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", run).strip("-.") or "model"


def files_of(model: Path, part: str) -> list[Path]:
    """The files of the whole model, or those of its adapter alone."""
    root = model / ADAPTER if part == ADAPTER else model
    found = sorted(file for file in root.rglob("*") if file.is_file() and not file.is_symlink())
    return [file for file in found if part == ADAPTER or file.relative_to(model).parts[0] != ADAPTER]


def in_words(size: int) -> str:
    """Bytes as people read them."""
    value = float(size)
    for unit in ("KB", "MB", "GB"):
        value /= 1000
        if value < 1000 or unit == "GB":
            return f"{value:.0f} {unit}" if value >= 10 else f"{value:.1f} {unit}"
    raise AssertionError


def zipped(root: Path, files: list[Path], name: str) -> Iterator[bytes]:
    """A zip file with these files of `root` in the folder `name`, piece by piece. Weights hardly get smaller, so nothing is compressed."""
    pieces = _Pieces()
    with ZipFile(pieces, "w") as archive:  # type: ignore[call-overload]  # it needs no more than `write` and `flush`
        for file in files:
            entry = ZipInfo.from_file(file, f"{name}/{file.relative_to(root)}")
            with archive.open(entry, "w", force_zip64=True) as target, file.open("rb") as source:
                while chunk := source.read(CHUNK):
                    target.write(chunk)
                    yield pieces.take()
    yield pieces.take()


class _Pieces:
    """What was written since the last look."""

    def __init__(self) -> None:
        self._written = bytearray()

    def write(self, data: Any) -> int:
        self._written += data
        return len(data)

    def flush(self) -> None: ...

    def take(self) -> bytes:
        piece = bytes(self._written)
        self._written.clear()
        return piece
