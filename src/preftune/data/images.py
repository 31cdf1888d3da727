"""Images in the turns of a conversation: where they stand in the text, how they are opened, and how rows name them.

Nothing is fetched from the network.
"""

from __future__ import annotations

import base64
import binascii
import io
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from preftune.data.reasons import RowError
from preftune.data.records import Example, Message
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.packages import import_package

MARK = "<image>"
"""Stands in the text of a turn for an image. The turn's `extra` has the images in order: files, or `data:` addresses."""
IMAGES = "images"


def parts(turn: Message) -> list[dict[str, str]]:
    """The images and texts of a turn in order, as chat templates take them."""
    first, *rest = turn.content.split(MARK) if turn.extra.get(IMAGES) else [turn.content]
    text = lambda piece: [{"type": "text", "text": piece}] if piece else []
    return text(first) + [part for piece in rest for part in ({"type": "image"}, *text(piece))]


class BrokenImage(UserError):
    """An image that cannot be read."""


def open_image(source: str) -> Any:
    """The Pillow image in RGB, turned as the camera was held. Raises BrokenImage."""
    pillow, ops = (import_package(f"PIL.{name}", extra="images") for name in ("Image", "ImageOps"))
    try:
        with pillow.open(io.BytesIO(read_image(source))) as image:
            return ops.exif_transpose(image).convert("RGB")
    except pillow.UnidentifiedImageError:
        raise _broken(source, t("it is no image")) from None
    except (OSError, SyntaxError, ValueError, pillow.DecompressionBombError) as error:
        raise _broken(source, error) from None


def read_image(source: str) -> bytes:
    """The bytes of an image: those of the file, or in a `data:` address. Raises BrokenImage."""
    try:
        return (
            Path(source).expanduser().read_bytes()
            if not source.startswith("data:")
            else base64.b64decode(source.partition(",")[2])
        )
    except OSError as error:
        raise _broken(source, error.strerror or error) from None
    except binascii.Error:
        raise _broken(source, t("its base64 text is broken")) from None


def _broken(source: str, why: object) -> BrokenImage:
    name = source if len(source) < 100 else f"{source[:40]}..."
    return BrokenImage(t("{file} cannot be read: {why}", name, why), fix=t("Replace the image or remove the row."))


def address(content: bytes) -> str:
    """The bytes of an image as a `data:` address."""
    kind = next((kind for start, kind in _KINDS.items() if content.startswith(start)), "png")
    return f"data:image/{kind};base64,{base64.b64encode(content).decode()}"


_KINDS = {b"\xff\xd8\xff": "jpeg", b"GIF8": "gif", b"RIFF": "webp", b"BM": "bmp"}
"""How files of images begin."""


def for_api(turn: Message) -> str | list[dict[str, Any]]:
    """The text of a turn, or its images and texts as OpenAI's API takes them. Raises BrokenImage."""
    if not turn.extra.get(IMAGES):
        return turn.content
    images = iter(turn.extra[IMAGES])
    return [image_part(next(images)) if part["type"] == "image" else part for part in parts(turn)]


def image_part(source: str) -> dict[str, Any]:
    """An image as a part of a turn for OpenAI's API. Raises BrokenImage."""
    return {"type": "image_url", "image_url": {"url": address(read_image(source))}}


# --- in rows: a column `images` with `<image>` in the text (LLaMA-Factory, ms-swift), or parts of turns (TRL, OpenAI, ...) ---------------

COLUMNS = (IMAGES, "image")


def portable(value: Any) -> str | None:
    """An image of `datasets` or Pillow, which JSON cannot hold, as a `data:` address; None for any other value."""
    if isinstance(value, Mapping) and isinstance(value.get("bytes"), bytes):
        return address(value["bytes"])
    if not type(value).__module__.startswith("PIL."):
        return None
    content = io.BytesIO()
    value.save(content, format="png")
    return address(content.getvalue())


def with_images(example: Example, row: Mapping[str, Any]) -> Example:
    """The record with an image for each place that its prompt has for one, from the turns themselves or from a column of the row.

    Without any place they stand before the first user turn's text. Raises RowError if images and places do not match.
    """
    column = next((name for name in COLUMNS if row.get(name) not in (None, "", [])), None)
    given = [] if column is None else [image_of(value) for value in _listed(row[column])]
    if not given and (isinstance(example.prompt, str) or not any(IMAGES in turn.extra for turn in example.prompt)):
        return example
    if not example.prompt:
        raise RowError("bad_image", "there is no prompt that it belongs to")
    turns = [Message("user", example.prompt)] if isinstance(example.prompt, str) else list(example.prompt)
    left = deque(given)
    if given and not any(MARK in turn.content for turn in turns):
        first = next((at for at, turn in enumerate(turns) if turn.role == "user"), 0)
        turns[first] = replace(turns[first], content=MARK * len(given) + turns[first].content)
    filled = tuple(_filled(turn, left, marked=bool(given)) for turn in turns)
    if left:
        raise RowError("bad_image", f"{len(given)} images and {len(given) - len(left)} places for them")
    return replace(example, prompt=filled, meta={name: value for name, value in example.meta.items() if name != column})


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _filled(turn: Message, left: deque[str], *, marked: bool) -> Message:
    """The turn with its own images, and those of the column in the places that have none; `marked` says that `<image>` is a place."""
    places = turn.content.count(MARK)
    own = turn.extra.get(IMAGES, [None] * places if marked else [])
    if not own:
        return turn
    if len(own) != places:
        raise RowError("bad_image", f"{len(own)} images and {places} places for them in a turn")
    if own.count(None) > len(left):
        raise RowError("bad_image", f"{own.count(None)} places for images and {len(left)} images")
    return replace(turn, extra={**turn.extra, IMAGES: [left.popleft() if image is None else image for image in own]})


def image_of(value: Any) -> str:
    """A file or a `data:` address from a value that names an image. Raises RowError for any other, and for one on the network."""
    if isinstance(value, Mapping):
        if isinstance(value.get("data"), str):  # of Anthropic and Gemini, without the beginning
            return f"data:image/*;base64,{value['data']}"
        value = next((value[name] for name in ("url", "path", "image", "file") if value.get(name)), None)
        return image_of(value)
    if not isinstance(value, str) or not value.strip():
        raise RowError(
            "bad_image", f"it is a {type(value).__name__}, not the name of a file" if value else "its file is not named"
        )
    if "://" in value and not value.startswith("file://"):
        raise RowError("bad_image", f"{value[:100]} is on the network, and nothing is fetched")
    return value.removeprefix("file://")


def image_in(part: Mapping[str, Any]) -> str | None:
    """The image in a part of a turn; None if it stands in a column of the row."""
    if isinstance(part.get("base64"), str):
        return f"data:image/*;base64,{part['base64']}"
    names = ("image", "image_url", "url", "path", "source", "inlineData", "inline_data")
    value = next((part[name] for name in names if part.get(name) is not None), None)
    return None if value is None else image_of(value)


def is_image(part: Mapping[str, Any]) -> bool:
    """Whether a part of a turn is an image."""
    inline = part.get("inlineData") or part.get("inline_data")
    of_gemini = isinstance(inline, Mapping) and str(inline.get("mimeType", inline.get("mime_type"))).startswith(
        "image/"
    )
    return part.get("type") in ("image", "image_url", "input_image") or of_gemini
