"""Pictures in tables of people: found, checked, kept with the project, and used for training as they were judged."""

from __future__ import annotations

import base64
import io
import zipfile
from pathlib import Path
from typing import Any

import openpyxl
import pytest
from openpyxl.drawing.image import Image as SheetImage
from PIL import Image, PngImagePlugin
from sqlalchemy import Engine, select

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.formats.file_rows import SourceRow
from preftune.data.reasons import RowError
from preftune.data.tables.values import is_project_image
from preftune.diffusion.methods import ImageData
from preftune.errors import UserError
from preftune.feedback import images, upload_content, uploads
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.database import back_up_database, open_database, snapshot_database
from preftune.feedback.new_items import Item
from preftune.feedback.schema import pictures as stored
from preftune.feedback.tasks import extend_task
from preftune.feedback.work import assign_next_item, submit_annotation
from tests import tiny
from tests.feedback.projects import people

COLOURS = {"red": (255, 0, 0), "blue": (0, 0, 255), "green": (0, 128, 0)}


def png(colour: str, size: tuple[int, int] = (40, 30)) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", size, colour).save(file, "png")
    return file.getvalue()


def look(content: bytes) -> Image.Image:
    return Image.open(io.BytesIO(content))


def packed(**files: bytes) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as made:
        for name, content in files.items():
            made.writestr(name, content)
    return file.getvalue()


def sent(engine: Engine, **files: bytes) -> tuple[uploads.Upload, upload_content.UploadContent]:
    upload = uploads.save_upload(engine, [(name, io.BytesIO(content)) for name, content in files.items()])
    return upload, upload_content.parse_upload(upload)


def colours(upload: uploads.Upload, item: Item) -> list[str]:
    """The colours that people see."""
    seen = [
        look((upload.ready / Path(text).name).read_bytes()).convert("RGB").getpixel((5, 5))
        for text, _ in item.responses
    ]
    return [next(name for name, colour in COLOURS.items() if colour == one) for one in seen]


def test_a_picture_is_upright_small_and_says_nothing_of_its_making() -> None:
    photo, turned = io.BytesIO(), Image.Exif()
    turned[0x0112], turned[0x010E] = 6, "made by a secret model"
    Image.linear_gradient("L").resize((3000, 2000)).save(photo, "jpeg", exif=turned)
    made = look(images.convert_to_webp(photo.getvalue()))
    assert (
        made.width < made.height
        and made.width * made.height <= images.MAX_STORED_PIXELS
        and b"secret" not in images.convert_to_webp(photo.getvalue())
    )
    drawn, notes = io.BytesIO(), PngImagePlugin.PngInfo()
    notes.add_text("parameters", "secret model")
    noise = Image.effect_noise((64, 64), 90).convert("RGB")
    noise.save(drawn, "png", pnginfo=notes)
    small = images.convert_to_webp(drawn.getvalue())
    assert b"secret" not in small and look(small).convert("RGB").tobytes() == noise.tobytes(), (
        "a small picture keeps every pixel"
    )


def test_glass_is_white_and_sixteen_bits_of_grey_are_grey() -> None:
    for image, colour in ((Image.new("RGBA", (9, 9)), 255), (Image.new("I;16", (9, 9), 128 * 256), 128)):
        file = io.BytesIO()
        image.save(file, "png")
        assert look(images.convert_to_webp(file.getvalue())).convert("RGB").getpixel((4, 4)) == (colour,) * 3


def test_what_is_no_picture_or_too_large_is_refused() -> None:
    huge = io.BytesIO()
    Image.new("1", (20_000, 20_000)).save(huge, "png")
    for content, reason in (
        (png("red")[:60], "bad_picture"),
        (b"text", "bad_picture"),
        (huge.getvalue(), "large_picture"),
    ):
        with pytest.raises(RowError) as told:
            images.convert_to_webp(content)
        assert told.value.reason == reason


def test_a_zip_with_a_table_and_its_pictures(tmp_path: Path) -> None:
    """Names are those of the table's folder, as Windows writes them, too; what cannot be shown is named with the way out."""
    data = f"data:image/png;base64,{base64.b64encode(png('green')).decode()}"
    rows = ["prompt,image 1,image 2", "one,one/a.png,two/a.png", f'two,ONE\\A.png,"{data}"', "three,one/a.png,gone.png"]
    rows += ["four,https://example.org/x.png?w=1,one/a.png", "five,one/a.png,broken.png", "six,a.png,one/a.png"]
    files = {
        "d/one/a.png": png("red"),
        "d/two/a.png": png("blue"),
        "d/broken.png": b"no",
        "__MACOSX/d/._pairs.csv": b"x",
    }
    upload, found = sent(
        open_database(str(tmp_path)), **{"all.zip": packed(**{"d/pairs.csv": "\n".join(rows).encode()}, **files)}
    )
    assert [colours(upload, item) for item in found.items("pair")[0]] == [["red", "blue"], ["red", "green"]]
    assert (
        found.kinds[0] == "pair"
        and "edit" not in found.kinds
        and all(model is None for _, model in found.items("pair")[0][0].responses)
    )
    reasons = {
        one.reason.partition(":")[0]: [place.rpartition(":")[2] for place in one.places] for one in found.left_out
    }
    assert reasons == {
        "its picture is not among the files": ["4", "7"],  # two files are called a.png
        "its picture is at another address, and nothing is fetched": ["5"],
        "its picture is damaged, or of an unknown kind": ["6"],
    }


def test_a_picture_beside_a_question_belongs_to_it(tmp_path: Path) -> None:
    table = b"image,question,answer a,answer b\n1.png,What is this?,A wall.,A door."
    upload, found = sent(open_database(str(tmp_path)), **{"t.csv": table, "1.png": png("red")})
    ((item,), _) = found.items("pair")
    assert [text for text, _ in item.responses] == ["A wall.", "A door."]
    picture, _, question = item.prompt[0]["content"].partition("\n\n")
    assert question == "What is this?" and is_project_image(picture) and (upload.ready / Path(picture).name).exists()
    (turn,) = images.from_stored_prompt(item.prompt)
    assert (turn.content, turn.extra) == ("<image>What is this?", {"images": [picture]}), (
        "as vision-language models are trained"
    )


def test_one_picture_a_row_is_rated(tmp_path: Path) -> None:
    files = {"1.png": png("red"), "2.png": png("blue")}
    upload, found = sent(
        open_database(str(tmp_path)), **{"t.csv": b"prompt,photo\na wall,1.png\na door,2.png"}, **files
    )
    assert found.kinds[0] == "rate" and [colours(upload, item) for item in found.items("rate")[0]] == [
        ["red"],
        ["blue"],
    ]


def test_pictures_in_the_cells_of_a_workbook(tmp_path: Path) -> None:
    """Those that float above the cells, those that Excel places in cells (in a file of XlsxWriter), and those of WPS Office."""
    book, floating, engine = openpyxl.Workbook(), io.BytesIO(), open_database(str(tmp_path))
    rows = (("prompt", "image A", "image B"), ("a red sheet", "red", "blue"), ("a green sheet", "green", "red"))
    for number, (prompt, *both) in enumerate(rows, 1):
        book.active.append([prompt, *(both if number == 1 else ())])
        for column, colour in zip("BC", both if number > 1 else (), strict=False):
            book.active.add_image(SheetImage(io.BytesIO(png(colour))), f"{column}{number}")
    book.save(floating)
    in_cells = (Path(__file__).parent / "pictures" / "in_cells.xlsx").read_bytes()
    for content in (floating.getvalue(), in_cells, of_wps(in_cells)):
        upload, found = sent(engine, **{"pairs.xlsx": content})
        assert [colours(upload, item) for item in found.items("pair")[0]] == [["red", "blue"], ["green", "red"]]


def of_wps(workbook: bytes) -> bytes:
    """The workbook with its pictures as WPS Office keeps them."""
    made, spaces = (
        io.BytesIO(),
        'xmlns:r="r" xmlns:xdr="d" xmlns:a="a" xmlns:etc="http://www.wps.cn/officeDocument/2017/etCustomData"',
    )
    with zipfile.ZipFile(io.BytesIO(workbook)) as old, zipfile.ZipFile(made, "w") as new:
        links = old.read("xl/richData/_rels/richValueRel.xml.rels").replace(b"../media", b"media")
        for name in old.namelist():
            content = old.read(name)
            if name == "xl/worksheets/sheet1.xml":
                for number, at in enumerate((b"B2", b"C2", b"B3", b"C3")):
                    formula = f'<c r="{at.decode()}" t="str"><f>_xlfn.DISPIMG("ID_{(0, 1, 2, 0)[number]}",1)</f><v>=DISPIMG(...)</v></c>'
                    start = content.index(b'<c r="' + at)
                    content = content[:start] + formula.encode() + content[content.index(b"</c>", start) + 4 :]
            if "richData" not in name:
                new.writestr(name, content)
        one = '<etc:cellImage><xdr:pic><xdr:cNvPr name="ID_{}"/><a:blip r:embed="rId{}"/></xdr:pic></etc:cellImage>'
        inner = "".join(one.format(number, number + 1) for number in range(3))
        new.writestr("xl/cellimages.xml", f"<etc:cellImages {spaces}>{inner}</etc:cellImages>")
        new.writestr("xl/_rels/cellimages.xml.rels", links)
    return made.getvalue()


def test_names_alone_say_which_pictures_belong_together(tmp_path: Path) -> None:
    """Folders are the models that drew the pictures; else letters tell pictures apart."""
    engine = open_database(str(tmp_path))
    drawn = {
        "all/flux/a_red_fox.png": "red",
        "all/flux/a cat.png": "green",
        "all/mine/a_red_fox.png": "blue",
        "all/mine/a cat.png": "red",
    }
    upload, found = sent(engine, **{"all.zip": packed(**{name: png(colour) for name, colour in drawn.items()})})
    (fox, cat), _ = found.items("pair")
    assert (fox.prompt, colours(upload, fox), [model for _, model in fox.responses]) == (
        "a red fox",
        ["red", "blue"],
        ["flux", "mine"],
    )
    assert (cat.prompt, colours(upload, cat)) == ("a cat", ["green", "red"])
    drawn = {"01-a.png": "red", "01-b.png": "blue", "02-a.png": "green", "02-b.png": "red"}
    upload, found = sent(engine, **{name: png(colour) for name, colour in drawn.items()})
    assert [(item.prompt, colours(upload, item)) for item in found.items("pair")[0]] == [
        ("01", ["red", "blue"]),
        ("02", ["green", "red"]),
    ]


def test_pictures_alone_and_broken_zips_are_refused_at_once(tmp_path: Path) -> None:
    engine = open_database(str(tmp_path))
    for files, what in (
        ({"a.png": png("red")}, "only pictures"),
        ({"a.zip": b"PK no"}, "cannot be read"),
        ({"a.zip": packed()}, "choose a file"),
    ):
        with pytest.raises(UserError, match=what):
            sent(engine, **files)
    assert not [*(tmp_path / "uploads").glob("*")], "nothing is left behind"


def judged(engine: Engine, folder: Path, votes: str) -> tuple[str, str]:
    """A pair of pictures, `red` and `blue`, and votes such as `rrb` for them; returns their names."""
    row = SourceRow("table:1", {"a": "red.png", "b": "blue.png"})
    ((_, shown),), problems = images.resolve_row_images([row], lambda name: png(name.removesuffix(".png")), folder)
    made = [shown["a"], shown["b"]]
    images.store_images(engine, folder)
    extend_task(engine, "pairs", "pair", [Item("a sheet", [(name, None) for name in made])], overlap=len(votes))
    for person, vote in zip(people(engine, len(votes)), votes, strict=True):
        work = assign_next_item(engine, person, b"any")
        assert work is not None and not problems
        submit_annotation(
            engine, person, work.assignment, {"choice": "ab"[work.texts.index(made["rb".index(vote)])]}, f"{person}"
        )
    return made[0], made[1]


def test_pictures_are_part_of_a_project_and_its_backup(engine: Engine, tmp_path: Path) -> None:
    red, _ = judged(engine, tmp_path / "ready", "r")
    name = Path(red).stem
    assert look(images.load_image(engine, name) or b"").getpixel((1, 1)) == COLOURS["red"]
    if engine.dialect.name == "sqlite":
        back_up_database(engine, tmp_path / "copy.sqlite")
        assert images.load_image(open_database(str(tmp_path / "copy.sqlite")), name) == images.load_image(engine, name)
        with snapshot_database(engine).connect() as connection:
            assert connection.scalars(select(stored.c.name)).all() == [], (
                "who reads the votes does not copy the pictures"
            )


def test_votes_that_were_made_elsewhere(tmp_path: Path, capfd: Any) -> None:
    (tmp_path / "a.png").write_bytes(png("red"))
    (tmp_path / "b.png").write_bytes(png("blue"))
    rows = "prompt,image a,image b,annotator,choice\none,a.png,b.png,Ann,b\ntwo,a.png,gone.png,Ann,a\n"
    (tmp_path / "votes.csv").write_text(rows)
    assert run(["feedback", "import", str(tmp_path / "votes.csv"), "--project", str(tmp_path / "project")]) == 0
    assert "its picture is not among the files" in capfd.readouterr().out
    engine = open_database(str(tmp_path / "project"))
    ((vote,), _) = load_valid_annotations(engine)
    assert (
        vote.value["winner"] == 1
        and look(images.load_image(engine, Path(vote.texts[1]).stem) or b"").getpixel((1, 1)) == COLOURS["blue"]
    )


def test_answers_about_a_picture_train_a_vision_language_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    (tmp_path / "a.png").write_bytes(png("red"))
    (tmp_path / "votes.csv").write_text(
        "image,question,answer a,answer b,annotator,choice\na.png,What is this?,A wall.,A door.,Ann,b\n"
    )
    project = str(tmp_path / "project")
    assert run(["feedback", "import", str(tmp_path / "votes.csv"), "--project", project]) == 0
    ((record),) = formats.read(f"feedback:{project}", images=True).examples
    assert record.prompt[0].content == "<image>What is this?"
    (file,) = record.prompt[0].extra["images"]
    assert Image.open(file).getpixel((1, 1)) == COLOURS["red"]


def test_votes_train_an_image_model_as_they_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any) -> None:
    """From the project and from an exported file: the same pair, with the share of its votes. Added again, it is the same question."""
    from preftune.diffusion.pairs import read_image_table

    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    project, exported = str(tmp_path / "project"), tmp_path / "out" / "pairs.jsonl"
    red, blue = judged(open_database(project), tmp_path / "ready", "brb")
    assert run(["feedback", "export", str(exported), "--project", project]) == 0
    for source in (f"feedback:{project}", str(exported)):
        table = read_image_table(ImageData.model_validate({"path": source}), ("chosen", "rejected"), 8)
        ((pair),) = table.pairs
        assert [file.stem for file in pair.files] == [Path(blue).stem, Path(red).stem] and pair.share == pytest.approx(
            2 / 3
        )
        assert pair.prompt == "a sheet" and list(table.judgements.values()) == ["1-3"]
    assert run(["feedback", "add", str(exported), "--project", project, "--name", "pairs"]) == 0
    assert "1 were there already" in capfd.readouterr().out
    assert (
        run(["train", "dpo", f"model={tiny.save(tmp_path / 'model')}", f"data={exported}", f"output={tmp_path}/run"])
        == 2
    )
    assert "has_images" in capfd.readouterr().err


def test_a_picture_under_many_names_is_stored_once(tmp_path: Path) -> None:
    """Several of them are made at a time."""
    content = png("red", (600, 600))
    for attempt in range(5):
        rows, problems = images.resolve_row_images(
            [SourceRow("a", {"image": f"{n}.png"}) for n in range(40)], lambda _: content, tmp_path / str(attempt)
        )
        assert (
            len(list((tmp_path / str(attempt)).iterdir())) == len({row["image"] for _, row in rows}) == 1
            and not problems
        )
