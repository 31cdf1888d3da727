"""Pages to download a trained model, as a zip or a GGUF file, with instructions for running it elsewhere."""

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

from preftune.app import model_choices
from preftune.app.accounts import FormText, JobStarter, Reader, get_engine, record_event, redirect, render_response
from preftune.app.people import external_url, get_network_state, render_qr_code
from preftune.app.team import get_team_page
from preftune.feedback.deployments import get_deployment
from preftune.launch import background
from preftune.launch.background import JOB_FILE
from preftune.runs.directory import FINAL
from preftune.runs.model_card import detect_pipeline_tag, usage_examples_for_folder
from preftune.runs.usage_examples import TEXT_GENERATION

router = APIRouter(prefix="/take")

ADAPTER_FOLDER = "adapter"
"""The subfolder of a model that holds its LoRA adapter."""
GGUF_PROGRAMS = ("Ollama", "LM Studio")
"""Programs that need a GGUF file rather than a model folder."""
CHUNK_BYTES = 2**20


@router.get("")
def show_downloads(request: Request, person: Reader, run: str) -> Response:
    """Show the available downloads, their sizes, and how to run the model."""
    state = request.app.state
    folder, manifest = model_choices.require_run_with_model(state.runs, run)
    model = folder / FINAL
    name = safe_file_name(run)
    exported = model_choices.companion_job_folder(state.runs, run, "exported")
    whole_size = _total_size(model, "whole")
    adapter_size = _total_size(model, ADAPTER_FOLDER)
    is_adapter_smaller = 0 < adapter_size < whole_size  # the adapter's folder may contain a copy of the base model
    files = {file.name: format_size(file.stat().st_size) for file in list_exported_files(exported, model)}
    may_export = state.training and person.role == "admin" and find_spec("gguf") is not None
    writes = detect_pipeline_tag(model) == TEXT_GENERATION
    return render_response(
        request,
        "take.html",
        person,
        run=run,
        title=model_choices.model_title(state.runs, run),
        name=name,
        base=manifest.config.get("model"),
        ways=[
            way
            for way in usage_examples_for_folder(model, f"./{name}", name)
            if way.name not in GGUF_PROGRAMS or not (files or may_export)
        ],
        whole=format_size(whole_size),
        adapter=format_size(adapter_size) if is_adapter_smaller else "",
        writes=writes,
        files=files,
        answers=model_choices.detect_model_kind(folder) == "answers",
        **_team_page_context(request, run),
        job=background.load_job(exported) if (exported / JOB_FILE).exists() else None,
        may_export=may_export,
    )


def _total_size(model: Path, part: str) -> int:
    return sum(file.stat().st_size for file in list_model_files(model, part))


def _team_page_context(request: Request, run: str) -> dict[str, Any]:
    """Return the template context for the team chat: its link, a QR code, and the live model if it is another."""
    runs = request.app.state.runs
    page = get_team_page(get_engine(request))
    live = get_deployment(get_engine(request)).live
    other = ""
    if live and Path(live.location) != (runs / run / FINAL).resolve():
        other = model_choices.model_title(runs, live.name)
    elif not live and page and page.run != run:
        other = model_choices.model_title(runs, page.run)
    if page is None:
        return {"team": None, "other": other}
    address, is_reachable = external_url(request, f"/team/{page.token}", get_network_state(request))
    team = {"address": address, "opens": is_reachable, "code": None}
    if is_reachable:
        team["code"] = render_qr_code(address)
    return {"team": team, "other": other}


@router.get("/model.zip")
def download_model(request: Request, person: Reader, run: str, part: Literal["whole", "adapter"] = "whole") -> Response:
    """Stream the model as a zip file, without a delay or a temporary copy."""
    folder, _ = model_choices.require_run_with_model(request.app.state.runs, run)
    files = list_model_files(folder / FINAL, part)
    if not files:
        raise HTTPException(404, "This model has no adapter.")
    name = safe_file_name(run)
    root = folder / FINAL
    if part == ADAPTER_FOLDER:
        name += "-adapter"
        root /= ADAPTER_FOLDER
    headers = {"Content-Disposition": f'attachment; filename="{name}.zip"'}
    return StreamingResponse(stream_zip(root, files, name), media_type="application/zip", headers=headers)


@router.post("/gguf")
def start_gguf_export(
    request: Request, person: JobStarter, run: FormText, weights: Annotated[Literal["q8_0", "f16"], Form()]
) -> Response:
    """Start a background job that exports the model as a GGUF file."""
    runs: Path = request.app.state.runs
    folder, _ = model_choices.require_run_with_model(runs, run)
    exported = model_choices.companion_job_folder(runs, run, "exported")
    page = f"/take?run={quote(run)}"
    command = ["export", str(folder), "--quantize", weights, "--output", str(exported)]
    background.start(exported, f"{model_choices.model_title(runs, run)}: GGUF", [command], {"page": page})
    record_event(request, person, "exported a model", {"run": run})
    return redirect(page)


@router.get("/file")
def download_file(request: Request, person: Reader, run: str, name: str) -> Response:
    """Serve a GGUF file or its Modelfile. An interrupted download can be resumed."""
    folder, _ = model_choices.require_run_with_model(request.app.state.runs, run)
    files = list_exported_files(
        model_choices.companion_job_folder(request.app.state.runs, run, "exported"), folder / FINAL
    )
    file = next((file for file in files if file.name == name), None)
    if file is None:
        raise HTTPException(404, "There is nothing to download yet.")
    return FileResponse(file, filename=name, media_type="application/octet-stream")


def list_exported_files(folder: Path, model: Path) -> list[Path]:
    """Return a model's GGUF files and its Ollama Modelfile, except those that are older than the model."""
    trained = (model / "config.json").stat().st_mtime
    return [
        file for file in (*sorted(folder.glob("*.gguf")), *folder.glob("Modelfile")) if file.stat().st_mtime >= trained
    ]


def safe_file_name(run: str) -> str:
    """Convert a run's name to a file name that needs no quoting in any shell."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", run).strip("-.") or "model"


def list_model_files(model: Path, part: str) -> list[Path]:
    """Return the files of the full model, or only those of its adapter."""
    root = model / ADAPTER_FOLDER if part == ADAPTER_FOLDER else model
    files = sorted(file for file in root.rglob("*") if file.is_file() and not file.is_symlink())
    return [file for file in files if part == ADAPTER_FOLDER or file.relative_to(model).parts[0] != ADAPTER_FOLDER]


def format_size(size: int) -> str:
    """Format a size in bytes as KB, MB or GB."""
    value = float(size)
    for unit in ("KB", "MB", "GB"):
        value /= 1000
        if value < 1000 or unit == "GB":
            return f"{value:.0f} {unit}" if value >= 10 else f"{value:.1f} {unit}"
    raise AssertionError


def stream_zip(root: Path, files: list[Path], name: str) -> Iterator[bytes]:
    """Stream a zip of `files` from `root`, in a folder `name`. It is uncompressed, because weights hardly shrink."""
    pieces = _StreamBuffer()
    with ZipFile(pieces, "w") as archive:  # type: ignore[call-overload]  # it needs no more than `write` and `flush`
        for file in files:
            entry = ZipInfo.from_file(file, f"{name}/{file.relative_to(root)}")
            with archive.open(entry, "w", force_zip64=True) as target, file.open("rb") as source:
                while chunk := source.read(CHUNK_BYTES):
                    target.write(chunk)
                    yield pieces.take()
    yield pieces.take()


class _StreamBuffer:
    """A write-only file whose contents can be drained with `take`."""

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
