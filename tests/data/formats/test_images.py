"""Images in rows: the forms of other tools become one record, and what is not understood is refused by name."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

import preftune
from preftune.data import formats
from preftune.data.formats import read
from preftune.errors import UserError

ANSWER = {"role": "assistant", "content": "A dog."}
ASK = "What is it?"
PART, TEXT = {"type": "image"}, {"type": "text", "text": ASK}
DATA = "data:image/png;base64,AAAA"


def user(content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


def write(folder: Path, row: dict[str, Any]) -> Path:
    for name in ("a.png", "b.png"):
        (folder / name).write_bytes(b"x")
    file = folder / "rows.jsonl"
    file.write_text(json.dumps(row) + "\n")
    return file


@pytest.mark.parametrize(
    ("row", "content", "images"),
    [
        ({"messages": [user(f"<image>{ASK}"), ANSWER], "images": ["a.png"]}, f"<image>{ASK}", ["a.png"]),
        ({"conversations": [{"from": "human", "value": f"{ASK}\n<image>"}, {"from": "gpt", "value": "Hi"}], "image": "a.png"},
         f"{ASK}\n<image>", ["a.png"]),
        ({"instruction": f"<image>{ASK}", "output": "Hi", "images": [{"path": "a.png"}]}, f"<image>{ASK}", ["a.png"]),
        ({"prompt": [user([PART, TEXT, PART])], "chosen": [ANSWER], "rejected": "No.", "images": ["a.png", "b.png"]},
         f"<image>{ASK}<image>", ["a.png", "b.png"]),
        ({"prompt": ASK, "completion": "Hi", "images": ["a.png", "b.png"]}, f"<image><image>{ASK}", ["a.png", "b.png"]),
        ({"messages": [user([{"type": "image_url", "image_url": {"url": DATA}}, TEXT]), ANSWER]}, f"<image>{ASK}", [DATA]),
        ({"messages": [user([{"type": "image", "source": {"type": "base64", "data": "AAAA"}}, TEXT]), ANSWER]},
         f"<image>{ASK}", ["data:image/*;base64,AAAA"]),
        ({"contents": [{"role": "user", "parts": [{"inlineData": {"mimeType": "image/png", "data": "AAAA"}}, {"text": ASK}]},
                       {"role": "model", "parts": [{"text": "Hi"}]}]}, f"<image>{ASK}", ["data:image/*;base64,AAAA"]),
        ({"prompt": [{"role": "user", "content": f"<image>{ASK}", "extra": {"images": ["a.png"]}}], "responses": [{"text": "Hi"}]},
         f"<image>{ASK}", ["a.png"]),
    ],
)  # fmt: skip
def test_the_forms_of_other_tools(tmp_path: Path, row: dict[str, Any], content: str, images: list[str]) -> None:
    (example,) = read(write(tmp_path, row), images=True).examples
    (turn,) = example.prompt
    assert not isinstance(turn, str) and turn.content == content
    assert turn.extra == {"images": [image if image.startswith("data:") else str(tmp_path / image) for image in images]}
    assert not {"images", "image"} & example.meta.keys()


@pytest.mark.parametrize(
    ("row", "said"),
    [
        (
            {"prompt": ASK, "completion": "Hi", "images": ["https://example.org/a.png"]},
            "example.org/a.png is on the network",
        ),
        ({"prompt": ASK, "completion": "Hi", "images": ["c.png"]}, "there is no file c.png"),
        ({"prompt": f"<image>{ASK}", "completion": "Hi", "images": ["a.png", "b.png"]}, "2 images and 1 places"),
        (
            {"prompt": f"<image>{ASK}<image>", "completion": "Hi", "images": ["a.png"]},
            "2 places for images and 1 images",
        ),
        (
            {"messages": [user("<image>a"), ANSWER, user("<image>b"), ANSWER], "images": ["a.png"]},
            "1 places for images and 0 images",
        ),
        (
            {"messages": [user([PART, {"type": "text", "text": "<image>"}]), ANSWER], "images": ["a.png"]},
            "1 images and 2 places",
        ),
        (
            {"messages": [user(ASK), {"role": "assistant", "content": [{**PART, "path": "a.png"}]}]},
            "a response has an image",
        ),
        ({"prompt": ASK, "completion": "Hi", "images": [3]}, "it is a int"),
        ({"prompt": ASK, "completion": "Hi", "videos": ["a.mp4"]}, "video or sound"),
    ],
)
def test_what_is_not_understood_is_named(tmp_path: Path, row: dict[str, Any], said: str) -> None:
    with pytest.raises(UserError, match=said):
        read(write(tmp_path, row), images=True)


def test_images_of_datasets_and_pillow(tmp_path: Path) -> None:
    import datasets  # type: ignore[import-untyped]

    image = Image.new("RGB", (4, 4), "red")
    rows = datasets.Dataset.from_dict(
        {"images": [[image]], "prompt": [ASK], "completion": ["Hi"]},
        features=datasets.Features(
            {
                "images": datasets.List(datasets.Image()),
                "prompt": datasets.Value("string"),
                "completion": datasets.Value("string"),
            }
        ),
    )
    rows.to_parquet(tmp_path / "a.parquet")
    from preftune.data.images import open_image

    for found in (preftune.read(rows), read(tmp_path / "a.parquet", images=True)):
        (turn,) = found.examples[0].prompt
        assert open_image(turn.extra["images"][0]).getpixel((1, 1)) == (255, 0, 0)  # type: ignore[union-attr]


@pytest.mark.parametrize("target", ["trl", "sharegpt", "alpaca", "preftune"])
def test_records_with_images_are_written_for_other_tools(tmp_path: Path, target: str) -> None:
    row = {"messages": [user(f"<image>{ASK}"), ANSWER, user("<image>And it?"), ANSWER], "images": ["a.png", "b.png"]}
    found = read(write(tmp_path, row), images=True).examples
    formats.write(found, tmp_path / "out.jsonl", target)
    back = read(tmp_path / "out.jsonl", images=True).examples
    assert [one.prompt for one in back] == [one.prompt for one in found]
    assert target == "preftune" or "images" in json.loads((tmp_path / "out.jsonl").read_text())
