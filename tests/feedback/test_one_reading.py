"""The terminal, `check`, `preftune.read` and the app's upload read the same columns from the same file."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

import preftune
from preftune.cli.data import app
from preftune.config.run import DataConfig
from preftune.data import held_out
from preftune.feedback import upload_content, uploads
from preftune.feedback.database import open_database

FILES = {
    "reply.csv": ("Question,Reply A,Reply B,Better\nHi?,Hello!,Go.,Reply A\nWho?,Me.,A model.,Reply B\n", "utf-8", 4),
    "gbk.csv": (
        "问题,回答,有用性,诚实性,无害性\n你好吗？,很好，谢谢您的关心。,5,4,3\n帐篷防水吗？,是的，我们测试过。,4,3,5\n",
        "gbk",
        5,
    ),
    "excel.csv": ("Frage;Antwort;Höflichkeit;Genauigkeit\nWie groß?;Größer.;5;4\nWo?;Überall.;1,5;2\n", "cp1252", 4),
    "pairs.jsonl": (
        '{"Question": "Hi?", "Good answer": "Hello!", "Bad answer": "Go.", "Notes": "ask Tom"}\n' * 2,
        "utf-16",
        3,
    ),
    "chat.csv": (
        "ticket,sender,message,time\n1,customer,Hi?,2025年9月30日 9:58\n1,agent,Hello!,2025年9月30日 9:59\n",
        "utf-8",
        None,
    ),
    "prompts.csv": ("Question,Topic\nWhat is it?,tents\nWho are you?,us\n", "utf-8", 1),
}


@pytest.mark.parametrize("name", FILES)
def test_everybody_reads_the_same_columns(tmp_path: Path, name: str) -> None:
    text, encoding, count = FILES[name]
    path = tmp_path / name
    path.write_bytes(text.encode(encoding))
    prompts = name == "prompts.csv"
    read = held_out.read_data_section(DataConfig(path=[str(path)]), prompts=prompts)  # as `check` and `train` do
    lines = [" ".join(line.split()) for line in read.account.lines()]
    assert count is None or len(read.account.used) == count
    assert [" ".join(line.split()) for line in preftune.read(path, prompts=prompts).columns] == lines
    shown = " ".join(CliRunner(env={"COLUMNS": "400"}).invoke(app, ["show", str(path)]).output.split())
    assert all(line in shown for line in lines)
    upload = uploads.save_upload(open_database(str(tmp_path / "project")), [(name, io.BytesIO(path.read_bytes()))])
    content = upload_content.parse_upload(upload)
    assert count is None or {column for column, role in content.roles.items() if role} == {*read.account.used}


def test_the_option_that_check_takes_shows_the_data_too(tmp_path: Path) -> None:
    path, columns = tmp_path / "a.csv", {"prompt": "Opening line", "reference_answer": "Solution"}
    path.write_text("Opening line,Solution\nWhat is 2+2?,4\nWhat is 3+3?,6\n")
    read = held_out.read_data_section(DataConfig(path=[str(path)], columns=columns), prompts=True)
    assert [(one.prompt, one.reference_answer) for one in read.examples] == [
        ("What is 2+2?", "4"),
        ("What is 3+3?", "6"),
    ]
    shown = CliRunner().invoke(
        app, ["show", str(path), "--columns", "{prompt: Opening line, reference_answer: Solution}"]
    )
    assert shown.exit_code == 0 and "reference answer: 4" in shown.output


@pytest.mark.parametrize(
    ("table", "read"), [("questions.csv", ["questions.csv"]), ("questions.txt", ["questions.txt", "read me.txt"])]
)
def test_texts_in_a_zip_are_questions_where_it_has_no_table(table: str, read: list[str], tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as packed:
        for name in (table, "read me.txt", "licence.pdf"):
            packed.writestr(name, "question\nWho?\n")
    with (tmp_path / "all.zip").open("rb") as content:
        upload = uploads.save_upload(open_database(str(tmp_path / "project")), [("all.zip", content)])
    assert sorted(file.name for file in upload.files) == read
