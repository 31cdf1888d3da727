"""Images in multimodal conversations: placeholders in the text, loading, and the ways rows refer to them.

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
from preftune.utils.packages import import_package

IMAGE_PLACEHOLDER = "<image>"
"""Image placeholder in a turn's text. The turn's `extra` lists the images in order, as paths or `data:` URLs."""
IMAGES = "images"


def to_content_parts(turn: Message) -> list[dict[str, str]]:
    """Split a turn into text and image content parts, as chat templates take them."""
    pieces = turn.content.split(IMAGE_PLACEHOLDER) if turn.extra.get(IMAGES) else [turn.content]
    content = []
    for index, piece in enumerate(pieces):
        if index:
            content.append({"type": "image"})
        if piece:
            content.append({"type": "text", "text": piece})
    return content


class BrokenImageError(UserError):
    """An image that cannot be read."""


def open_image(source: str) -> Any:
    """Load a Pillow image in RGB with its EXIF orientation applied. Raises `BrokenImageError`."""
    pillow, ops = (import_package(f"PIL.{name}", extra="images") for name in ("Image", "ImageOps"))
    try:
        with pillow.open(io.BytesIO(read_image(source))) as image:
            return ops.exif_transpose(image).convert("RGB")
    except pillow.UnidentifiedImageError:
        raise _broken_image_error(source, t("it is no image")) from None
    except (OSError, SyntaxError, ValueError, pillow.DecompressionBombError) as error:
        raise _broken_image_error(source, error) from None


def read_image(source: str) -> bytes:
    """Return the bytes of an image file or `data:` URL. Raises `BrokenImageError`."""
    try:
        if source.startswith("data:"):
            return base64.b64decode(source.partition(",")[2])
        return Path(source).expanduser().read_bytes()
    except OSError as error:
        raise _broken_image_error(source, error.strerror or error) from None
    except binascii.Error:
        raise _broken_image_error(source, t("its base64 text is broken")) from None


def _broken_image_error(source: str, why: object) -> BrokenImageError:
    name = source if len(source) < 100 else f"{source[:40]}..."
    return BrokenImageError(t("{file} cannot be read: {why}", name, why), fix=t("Replace the image or remove the row."))


def to_data_url(content: bytes) -> str:
    """Encode image bytes as a `data:` URL."""
    kind = next((kind for start, kind in _MAGIC_BYTES.items() if content.startswith(start)), "png")
    return f"data:image/{kind};base64,{base64.b64encode(content).decode()}"


_MAGIC_BYTES = {b"\xff\xd8\xff": "jpeg", b"GIF8": "gif", b"RIFF": "webp", b"BM": "bmp"}
"""Image formats by their magic bytes."""


def to_openai_content(turn: Message) -> str | list[dict[str, Any]]:
    """Return a turn's text, or its content parts for OpenAI's API if it has images. Raises `BrokenImageError`."""
    if not turn.extra.get(IMAGES):
        return turn.content
    images = iter(turn.extra[IMAGES])
    return [to_openai_image_part(next(images)) if part["type"] == "image" else part for part in to_content_parts(turn)]


def to_openai_image_part(source: str) -> dict[str, Any]:
    """Return an image as a content part for OpenAI's API. Raises `BrokenImageError`."""
    return {"type": "image_url", "image_url": {"url": to_data_url(read_image(source))}}


# Rows have an `images` column with `<image>` in the text (LLaMA-Factory, ms-swift) or content parts (TRL, OpenAI).

IMAGE_COLUMNS = (IMAGES, "image")


def encode_image_object(value: Any) -> str | None:
    """Convert a `datasets` or Pillow image, which JSON cannot hold, to a `data:` URL. Return None for other values."""
    if isinstance(value, Mapping) and isinstance(value.get("bytes"), bytes):
        return to_data_url(value["bytes"])
    if not type(value).__module__.startswith("PIL."):
        return None
    content = io.BytesIO()
    value.save(content, format="png")
    return to_data_url(content.getvalue())


def attach_images(example: Example, row: Mapping[str, Any]) -> Example:
    """Fill every image placeholder of the prompt, from the turns themselves or from a column of the row.

    Without placeholders, the images precede the text of the first user turn. Raises `RowError` if the numbers of images
    and placeholders differ.
    """
    column = next((name for name in IMAGE_COLUMNS if row.get(name) not in (None, "", [])), None)
    given = []
    if column is not None:
        given = [parse_image_reference(value) for value in _as_list(row[column])]
    if not given and (isinstance(example.prompt, str) or not any(IMAGES in turn.extra for turn in example.prompt)):
        return example
    if not example.prompt:
        raise RowError("bad_image", "there is no prompt that it belongs to")
    if isinstance(example.prompt, str):
        turns = [Message("user", example.prompt)]
    else:
        turns = list(example.prompt)
    remaining = deque(given)
    if given and not any(IMAGE_PLACEHOLDER in turn.content for turn in turns):
        first = next((index for index, turn in enumerate(turns) if turn.role == "user"), 0)
        turns[first] = replace(turns[first], content=IMAGE_PLACEHOLDER * len(given) + turns[first].content)
    filled = tuple(_fill_placeholders(turn, remaining, marked=bool(given)) for turn in turns)
    if remaining:
        raise RowError("bad_image", f"{len(given)} images and {len(given) - len(remaining)} places for them")
    return replace(example, prompt=filled, meta={name: value for name, value in example.meta.items() if name != column})


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _fill_placeholders(turn: Message, remaining: deque[str], *, marked: bool) -> Message:
    """Fill the turn's empty placeholders from `remaining`. With `marked`, `<image>` in plain text is a placeholder."""
    places = turn.content.count(IMAGE_PLACEHOLDER)
    images = turn.extra.get(IMAGES, [None] * places if marked else [])
    if not images:
        return turn
    if len(images) != places:
        raise RowError("bad_image", f"{len(images)} images and {places} places for them in a turn")
    if images.count(None) > len(remaining):
        raise RowError("bad_image", f"{images.count(None)} places for images and {len(remaining)} images")
    filled = [remaining.popleft() if image is None else image for image in images]
    return replace(turn, extra={**turn.extra, IMAGES: filled})


def parse_image_reference(value: Any) -> str:
    """Return the path or `data:` URL that a value refers to. Raises `RowError` for remote images and other values."""
    if isinstance(value, Mapping):
        if isinstance(value.get("data"), str):  # Anthropic and Gemini omit the `data:` prefix
            return f"data:image/*;base64,{value['data']}"
        value = next((value[name] for name in ("url", "path", "image", "file") if value.get(name)), None)
        return parse_image_reference(value)
    if not isinstance(value, str) or not value.strip():
        if not value:
            raise RowError("bad_image", "its file is not named")
        raise RowError("bad_image", f"it is a {type(value).__name__}, not the name of a file")
    if "://" in value and not value.startswith("file://"):
        raise RowError("bad_image", f"{value[:100]} is on the network, and nothing is fetched")
    return value.removeprefix("file://")


def get_part_image(part: Mapping[str, Any]) -> str | None:
    """Return the image of a content part, or None if it is in a column of the row."""
    if isinstance(part.get("base64"), str):
        return f"data:image/*;base64,{part['base64']}"
    names = ("image", "image_url", "url", "path", "source", "inlineData", "inline_data")
    value = next((part[name] for name in names if part.get(name) is not None), None)
    return None if value is None else parse_image_reference(value)


def is_image_part(part: Mapping[str, Any]) -> bool:
    """Return whether a content part is an image."""
    if part.get("type") in ("image", "image_url", "input_image"):
        return True
    inline = part.get("inlineData") or part.get("inline_data")  # Gemini
    if not isinstance(inline, Mapping):
        return False
    return str(inline.get("mimeType", inline.get("mime_type"))).startswith("image/")
