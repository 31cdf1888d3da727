"""Files: endings, encodings, damage, places; and the totals that a Dataset promises."""

from __future__ import annotations

import gzip
import hashlib
import json
import random
import tracemalloc
from pathlib import Path

import pyarrow
import pyarrow.feather
import pyarrow.parquet
import pytest

from preftune.data.formats import prompt_key, read, split_by_prompt
from preftune.data.formats.files import list_unread_files, resolve_sources
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError

ROWS = [
    {"prompt": f"p{i}\u2028\u0085end", "chosen": "好" * (i + 1), "rejected": 'say "no",\nthen stop'} for i in range(3)
]
LINES = [json.dumps(row, ensure_ascii=False) for row in ROWS]


def stops(path, **options) -> str:
    with pytest.raises(UserError) as error:
        read(path, **options)
    assert "\n" not in str(error.value)
    return str(error.value)


def test_every_ending_gives_the_same_records(tmp_path: Path) -> None:
    import csv

    text = "\n".join(LINES) + "\n"
    (tmp_path / "a.jsonl").write_text(text, encoding="utf-8")
    (tmp_path / "bom.jsonl").write_text("\ufeff" + text.replace("\n", "\r\n\r\n"), encoding="utf-8", newline="")
    (tmp_path / "b.jsonl.gz").write_bytes(gzip.compress(text.encode()))
    (tmp_path / "c.json").write_text(json.dumps(ROWS, indent=2), encoding="utf-8")
    (tmp_path / "d.json").write_text(json.dumps({"version": 1, "data": ROWS}, indent=1), encoding="utf-8")
    (tmp_path / "d1.json").write_text(json.dumps({"data": ROWS}), encoding="utf-8")
    (tmp_path / "e.json").write_text(text, encoding="utf-8")  # JSON lines under another name
    (tmp_path / "f.jsonl").write_text(json.dumps(ROWS), encoding="utf-8")  # an array under another name
    (tmp_path / "g.json.gz").write_bytes(gzip.compress(b"\xef\xbb\xbf" + json.dumps(ROWS).encode()))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), tmp_path / "h.parquet")
    for name, delimiter in (("i.csv", ","), ("j.tsv", "\t")):
        with (tmp_path / name).open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, ROWS[0], delimiter=delimiter)
            writer.writeheader()
            writer.writerows(ROWS)
    expected = [(row["prompt"], row["chosen"], row["rejected"]) for row in ROWS]
    paths = sorted(path for path in tmp_path.iterdir())
    assert len(paths) == 12
    for path in paths:
        found = read(path)
        assert found.format == "trl-preference"
        assert [(one.prompt, *(r.text for r in one.responses)) for one in found.examples] == expected, path.name
    assert read(tmp_path).rows == 3 * len(paths)  # the directory
    assert [one.where for one in read(paths[:1] * 2).examples] == [f"{paths[0]}:{n}" for n in (1, 2, 3)] * 2


def test_places_are_the_lines_an_editor_shows(tmp_path: Path) -> None:
    pretty = tmp_path / "a.json"
    pretty.write_text(json.dumps(ROWS, indent=2, ensure_ascii=False), encoding="utf-8")
    lines = pretty.read_text(encoding="utf-8").split("\n")
    for example in read(pretty).examples:
        assert lines[int(example.where.rpartition(":")[2]) - 1].strip() == "{"
    table = tmp_path / "b.csv"
    table.write_text('prompt,completion\np1,"two\nlines"\n\np2,c\np3,"a\n\nb"\np4\np5,c\n', encoding="utf-8")
    found = read(table, on_error="skip")
    assert [(one.prompt, one.where[-2:]) for one in found.examples] == [
        ("p1", ":2"),
        ("p2", ":5"),
        ("p3", ":6"),
        ("p5", "10"),
    ]
    assert [(one.reason, one.where[-2:]) for one in found.dropped] == [("broken_csv", ":9")]


def test_csv_cells_of_json_and_long_cells(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    turns = json.dumps([{"role": "user", "content": "q"}]).replace('"', '""')
    path.write_text(f'prompt,completion,label\n"{turns}","{"x" * 200_000}",true\n[1] is a list,c,0\n', encoding="utf-8")
    first, second = read(path).examples
    assert (
        first.prompt[0].content == "q" and len(first.responses[0].text) == 200_000 and first.responses[0].label is True
    )
    assert second.prompt == "[1] is a list" and second.responses[0].label is False


def test_bad_lines_are_named_by_line_and_the_rest_is_kept_when_skipped(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    bad = [
        b'{"prompt": "cut',
        b"[1, 2]",
        b'{"prompt": "\xff", "chosen": "a", "rejected": "b"}',
        b'{"prompt": "\\ud800", "chosen": "a", "rejected": "b"}',
    ]
    path.write_bytes(b"\n".join([LINES[0].encode(), *bad, b"", b"   ", LINES[1].encode(), b"[" * 100_000]))
    found = read(path, on_error="skip")
    reasons = {int(one.where.rpartition(":")[2]): one.reason for one in found.dropped}
    assert reasons == {2: "broken_json", 3: "not_an_object", 4: "bad_utf8", 5: "bad_unicode", 9: "broken_json"}
    assert found.rows == 7 and [one.where.rpartition(":")[2] for one in found.examples] == ["1", "8"]
    message = stops(path)
    assert "5 of 7 rows" in message and f"2 broken_json: {path}:2, 9; " in message
    assert "--on-error skip" in message


def test_stop_names_the_first_five_and_the_total(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    rows = [{"prompt": "p", "chosen": "x", "rejected": "" if n % 2 else "y"} for n in range(40)]
    path.write_text("\n".join(json.dumps(row) for row in rows), encoding="utf-8")
    message = stops(path)
    assert "20 of 40 rows" in message and f"20 empty_response: {path}:2, 4, 6, 8, 10 and 15 more" in message


def test_when_no_row_is_left_skipping_is_an_error_too(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"prompt": "p", "completion": ""}\n', encoding="utf-8")
    assert "1 of 1 rows" in stops(path, on_error="skip")
    assert "--on-error" not in stops(path, on_error="skip")


@pytest.mark.parametrize(
    ("name", "data", "said"),
    [
        ("a.json", json.dumps(ROWS, indent=2)[:-40].encode(), "a.json:15: the JSON is cut off"),
        ("a.json", b'[{"a": 1} {"a": 2}]', "a.json:1: broken JSON: Expecting ',' or ']'"),
        ("a.json", b'[{"a": 1},\n{"a": 2}', "a.json:2: the JSON is cut off"),
        ("a.json", b'[{"a": 1}] x', "broken JSON: Extra data"),
        ("a.json", b'{\n"a": ', "a.json:2: the JSON is cut off"),
        ("a.json", b'[\n{"a": "\xff"}]', "a.json:2: none of the first rows can be read: bad_utf8"),
        ("a.jsonl", '{"prompt": "p"}'.encode("utf-16")[:-1], "UTF-16"),
        ("a.jsonl.gz", gzip.compress(LINES[0].encode() * 99)[:-20], "cut off or damaged"),
        ("a.jsonl.gz", b"not gzip", "cannot be read"),
        ("a.parquet", b"PAR1 nonsense", "not a readable Parquet file"),
        ("a.csv", b"a,b\n\xff,1\n", "a.csv:2: none of the first rows can be read: bad_utf8"),
        ("a.jsonl", b"", "there are no rows"),
        ("a.jsonl", b"\n \n", "there are no rows"),
        ("a.json", b"[]", "there are no rows"),
        ("a.jsonl", b"{cut\n{cut", "none of the first rows can be read: broken_json"),
        ("a.jsonl", b"{}\n", "no row is a JSON object with fields"),
        ("a.jsonl", b"[1]\n", "a.jsonl:1: none of the first rows can be read: not_an_object"),
        ("a.csv", b'"prompt","completion"\n"a","b" c\n', "a.csv:2: wrong quotes"),
        ("a.doc", b"hello", "unknown file type"),
        ("a.tar.gz", b"hello", "this file is packed. Unpack it"),
    ],
)
def test_damaged_files_are_one_line(tmp_path: Path, name: str, data: bytes, said: str) -> None:
    path = tmp_path / name
    path.write_bytes(data)
    message = stops(path)
    assert said in message and str(path) in message


@pytest.mark.parametrize(
    ("written", "encoding"),
    [
        ('prompt;chosen;rejected\r\n"q, or; so?";yes;no\r\n', "utf-8"),
        ("prompt\tchosen\trejected\r\nq, or; so?\tyes\tno\r\n", "utf-16"),
        ('prompt,chosen,rejected \r\n"q, or; so?",yes,no\r\n,,\r\n , ,\r\n', "utf-8-sig"),
    ],
)
def test_tables_as_spreadsheets_save_them(tmp_path: Path, written: str, encoding: str) -> None:
    """Semicolons where commas are decimal marks, UTF-16 with a mark, empty rows as separators alone."""
    path = tmp_path / "a.csv"
    path.write_text(written, encoding=encoding, newline="")
    (record,) = read(path).examples
    assert record.prompt == "q, or; so?" and [one.text for one in record.responses] == ["yes", "no"]


def test_missing_files_and_unknown_names(tmp_path: Path) -> None:
    assert "no such file" in stops(tmp_path / "no.jsonl")
    assert "no such file" in stops("data/train.jsonl")  # looks like owner/name, but ends like a file
    assert "no data files" in stops(tmp_path)
    assert "sample:hh_pairs" in stops("sample:hh_pair")
    (tmp_path / "a.jsonl").write_text(LINES[0], encoding="utf-8")
    assert "Did you mean trl-preference" in stops(tmp_path / "a.jsonl", format="trl-preferences")
    assert "Known: auto, stop, skip" in stops(tmp_path / "a.jsonl", on_error="ignore")


def test_directories_are_read_in_the_order_of_names_and_skip_what_is_no_data(tmp_path: Path) -> None:
    for name, line in (
        ("b/1.jsonl", LINES[0]),
        ("a.jsonl", LINES[1]),
        (".cache/x.jsonl", "{"),
        ("dataset_info.json", "{}"),
        ("README.md", "x"),
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(line, encoding="utf-8")
    assert [one.prompt[:2] for one in read(tmp_path).examples] == ["p1", "p0"]


def test_each_file_has_its_own_format(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(LINES[0], encoding="utf-8")
    (tmp_path / "b.jsonl").write_text('{"prompt": "p", "completion": "c"}', encoding="utf-8")
    assert read(tmp_path).format == "trl-preference, trl-completion"


def test_a_file_of_two_formats_is_refused_when_neither_leads(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    other = '{"prompt": "p", "completion": "c"}'
    path.write_text("\n".join([LINES[0], other]), encoding="utf-8")
    assert "no common format: trl-preference (1), trl-completion (1)" in stops(path)
    path.write_text("\n".join([LINES[0], LINES[1], other]), encoding="utf-8")
    assert "1 missing_field" in stops(path)


def test_limit_counts_rows_over_all_files(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / f"{name}.jsonl").write_text("\n".join([LINES[0], "{broken", LINES[1]]), encoding="utf-8")
    found = read(tmp_path, on_error="skip", limit=4)
    assert (found.rows, len(found.examples)) == (4, 3)
    assert found.sha256 == read(tmp_path, on_error="skip").sha256


def test_sha256_is_of_the_raw_bytes_in_order(tmp_path: Path) -> None:
    data = [line.encode() for line in LINES]
    paths = [tmp_path / f"{n}.jsonl" for n in range(3)]
    for path, one in zip(paths, data):
        path.write_bytes(one)
    expected = hashlib.sha256(b"".join(one + f"|{len(one)}|".encode() for one in data)).hexdigest()
    assert read(tmp_path).sha256 == read(paths).sha256 == expected
    assert read(paths[::-1]).sha256 != expected
    paths[0].write_bytes(data[0] + b"\n")  # the same records, other bytes
    assert read(paths).sha256 != expected


def test_ids_depend_on_prompt_and_responses_alone(tmp_path: Path) -> None:
    rows = [{"prompt": "p", "chosen": "a", "rejected": "b"}, {"prompt": "p", "chosen": "b", "rejected": "a"}]
    rows.append(rows[0] | {"source": "elsewhere"})
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    first, turned, again = read(tmp_path / "a.jsonl").examples
    assert first.id == again.id != turned.id and again.source == "elsewhere"
    assert first.id == hashlib.sha256(b'["p",["a","b"]]').hexdigest()[:16]


def test_hub_data_sets(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    import datasets

    monkeypatch.chdir(tmp_path)
    asked = []

    def load(name: str, *subset: str, split: str):
        asked.append((name, *subset, split))
        if name == "someone/nothing":
            raise ConnectionError("Couldn't reach\nthe Hub")
        return [dict(row, when=__import__("datetime").date(2026, 1, 2)) for row in ROWS]

    monkeypatch.setattr(datasets, "load_dataset", load)
    found = read("someone/pairs:test[:3]")
    assert asked == [("someone/pairs", "test[:3]")] and found.rows == 3
    assert found.examples[2].where == "someone/pairs:test[:3]:row 3" and found.examples[0].meta == {
        "when": "2026-01-02"
    }
    assert len(found.sha256) == 64 and found.sha256 == read("someone/pairs:test[:3]").sha256
    assert read("someone/pairs/main:test").rows == 3 and asked.pop() == ("someone/pairs", "main", "test")
    assert "someone/nothing: no such file, and no Hugging Face Hub data set" in stops("someone/nothing")
    Path("someone").mkdir()
    assert "no such file or directory" in stops("someone/pears")  # a slip in a path here, not a question to the Hub
    Path("someone/pairs").mkdir()  # a path that exists is never looked for on the Hub
    assert "no data files" in stops("someone/pairs") and len(asked) == 3


def test_lines_are_streamed(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text((json.dumps({"prompt": "p" * 8000, "completion": "c"}) + "\n") * 1000, encoding="utf-8")
    tracemalloc.start()
    try:
        count = sum(1 for _ in resolve_sources(path)[0].rows())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert count == 1000 and peak < path.stat().st_size / 10


# ---- quotes in CSV and TSV


def table(path: Path, rows: list[list[str]], delimiter: str) -> Path:
    """Rows as a program without a CSV library writes them: quotes are text."""
    path.write_text(
        "\n".join(delimiter.join(row) for row in [["prompt", "completion"], *rows]) + "\n", encoding="utf-8"
    )
    return path


def texts(path: Path) -> list[list[str]]:
    return [[one.prompt, one.responses[0].text] for one in read(path).examples]


@pytest.mark.parametrize(("name", "delimiter"), [("a.csv", ","), ("a.tsv", "\t")])
@pytest.mark.parametrize(
    "strays",
    [
        {2: '"Hello'},  # 100 rows were read as 3
        {2: '"Hello', 40: 'say "no" and', 41: '"yes" he said'},
        {2: 'say "no"'},
    ],
)
def test_a_stray_quote_loses_no_row(tmp_path: Path, name: str, delimiter: str, strays: dict[int, str]) -> None:
    rows = [[f"p{i}", strays.get(i, f"c{i}")] for i in range(100)]
    assert texts(table(tmp_path / name, rows, delimiter)) == rows


@pytest.mark.parametrize("strays", [{20: '"Hello', 69: 'bye"'}, {i: '"' for i in range(100)}, {3: '"', 4: '"'}])
def test_rows_between_two_stray_quotes_are_read_or_the_file_is_refused_with_its_line(
    tmp_path: Path, strays: dict[int, str]
) -> None:
    rows = [[f"p{i}", strays.get(i, f"c{i}")] for i in range(100)]
    assert texts(table(tmp_path / "a.tsv", rows, "\t")) == rows
    message = stops(table(tmp_path / "a.csv", rows, ","), on_error="skip")
    assert f"a.csv:{min(strays) + 2}: a quoted cell that starts here seems to contain whole rows" in message


def test_quotes_that_can_be_read_neither_way_are_refused_with_their_line(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text('prompt,completion\np0,"a, b"\np1,"oh" no\np2,c\n', encoding="utf-8")
    assert "a.csv:3: wrong quotes" in stops(path, on_error="skip")


def test_a_short_line_in_a_tsv_file_with_bare_quotes_is_named_and_the_rest_is_read(tmp_path: Path) -> None:
    path = table(tmp_path / "a.tsv", [[f"p{i}", '"'] for i in range(200)], "\t")
    path.write_text(path.read_text().replace('p7\t"', "p7"), encoding="utf-8")
    found = read(path, on_error="skip")
    assert len(found.examples) == 199 and [(one.reason, one.where[-2:]) for one in found.dropped] == [
        ("broken_csv", ":9")
    ]
    strays = {20: '"Hello', 69: 'bye"'}
    path = table(tmp_path / "a.tsv", [[f"p{i}", strays.get(i, f"c{i}")] for i in range(100)], "\t")
    path.write_text(path.read_text().replace("p7\tc7", "p7"), encoding="utf-8")
    assert len(read(path, on_error="skip").examples) == 99


@pytest.mark.parametrize(("name", "delimiter"), [("a.csv", ","), ("a.tsv", "\t")])
def test_quoted_cells_are_read_as_pandas_and_csv_read_them(tmp_path: Path, name: str, delimiter: str) -> None:
    import csv
    import random

    import pandas

    random.seed(0)
    pieces = ["a", "long word", "\n", "\n\n", ",", "\t", '"', '""', " ", "é", "\r\n", "- x, y\n", "'"]
    for quoting in (csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC):
        for _ in range(20):
            rows = [
                ["x" + "".join(random.choices(pieces, k=random.randint(0, 12))) + str(n) for n in range(3)]
                for _ in range(30)
            ]
            with (tmp_path / name).open("w", encoding="utf-8", newline="") as file:
                writer = csv.writer(file, delimiter=delimiter, quoting=quoting)
                writer.writerows([["prompt", "chosen", "rejected"], *rows])
            frame = pandas.read_csv(tmp_path / name, sep=delimiter, dtype=str, keep_default_na=False)
            assert frame.values.tolist() == rows
            assert [[one.prompt, *(r.text for r in one.responses)] for one in read(tmp_path / name).examples] == rows


@pytest.mark.parametrize("name", ["a.csv", "a.tsv"])
def test_one_cell_with_lines_among_many_rows(tmp_path: Path, name: str) -> None:
    import csv

    rows = [[f"p{i}", "def f():\n\treturn 1\n\n\tpass" if i == 500 else f"c{i}"] for i in range(1000)]
    with (tmp_path / name).open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter="\t" if name == "a.tsv" else ",").writerows([["prompt", "completion"], *rows])
    assert texts(tmp_path / name) == rows


def test_quotes_around_a_whole_cell_are_text_where_others_are(tmp_path: Path) -> None:
    rows = [["p0", '"Hello."'], ["p1", 'He said "no" to me'], ["p2", "c"]]
    assert texts(table(tmp_path / "a.tsv", rows, "\t")) == rows


def test_a_small_csv_file_with_lines_in_a_cell(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text('prompt,completion\nhi,"Dear Bob\nHello, friend"\n', encoding="utf-8")
    assert texts(path) == [["hi", "Dear Bob\nHello, friend"]]


@pytest.mark.long
def test_a_real_tsv_file_with_quotes_as_text(tmp_path: Path, shared_data: Path) -> None:
    """MQM's ratings were published as TSV without quoting; many targets hold one quote alone."""
    with gzip.open(shared_data / "mqm" / "zhen_3raters.jsonl.gz", "rt", encoding="utf-8") as file:
        rated = [json.loads(line) for line in file]
    rows = [[one["source"], one["target"]] for one in rated if one["source"].strip() and one["target"].strip()]
    assert len(rows) > 18_000 and sum(row[1] == '"' for row in rows) > 10
    assert texts(table(tmp_path / "a.tsv", rows, "\t")) == rows


# ---- JSON lines named .json


@pytest.mark.parametrize("length", [10, 4_000, 5_000, 100_000])
def test_json_lines_in_a_json_file_whatever_the_length_of_a_line(tmp_path: Path, length: int) -> None:
    path = tmp_path / "a.json"
    rows = [{"prompt": "p" * length, "completion": str(i)} for i in range(3)]
    path.write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    assert [one.responses[0].text for one in read(path).examples] == ["0", "1", "2"]
    path.write_text(json.dumps({"data": rows}) + "\n", encoding="utf-8")  # one document in one line
    assert read(path).rows == 3
    path.write_text(json.dumps(rows[0]) + "\n", encoding="utf-8")
    assert read(path).rows == 1


# ---- folders with splits


def test_a_folder_gives_its_training_files_and_its_other_splits_by_name(tmp_path: Path) -> None:
    names = {
        "data/train-00000-of-00002.jsonl": "a",
        "data/train-00001-of-00002.jsonl": "b",
        "data/test-0.jsonl": "c",
        "dev/x.jsonl": "d",
    }
    for name, text in names.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(json.dumps({"prompt": "p", "completion": text}), encoding="utf-8")
    said = lambda source: "".join(one.responses[0].text for one in read(source).examples)
    assert (said(tmp_path), said(f"{tmp_path}:train"), said(f"{tmp_path}:test"), said(f"{tmp_path}:dev")) == (
        "ab",
        "ab",
        "c",
        "d",
    )
    assert "There are test, train, validation" in stops(f"{tmp_path}:all")
    assert said(tmp_path / "dev") == "d", "a folder for one split alone is used"
    assert (
        list_unread_files(str(tmp_path)) == ["data/test-0.jsonl", "dev/x.jsonl"]
        and list_unread_files(str(tmp_path / "dev")) == []
    )
    (tmp_path / "contest.jsonl").write_text(json.dumps({"prompt": "p", "completion": "e"}), encoding="utf-8")
    assert said(tmp_path) == "eab", "test is a word of its own"


def test_what_datasets_saved(tmp_path: Path) -> None:
    datasets = pytest.importorskip("datasets")
    rows = [{"prompt": f"p{n}", "completion": "好" * (n + 1)} for n in range(5)]
    whole = datasets.Dataset.from_list(rows)
    whole.save_to_disk(tmp_path / "one", num_shards=2)
    datasets.DatasetDict({"train": whole.select(range(3)), "test": whole.select(range(3, 5))}).save_to_disk(
        tmp_path / "two"
    )
    texts = lambda source: [one.responses[0].text for one in read(source).examples]
    every = [row["completion"] for row in rows]
    assert (texts(tmp_path / "one"), texts(tmp_path / "two"), texts(f"{tmp_path}/two:test")) == (
        every,
        every[:3],
        every[3:],
    )
    datasets.load_from_disk(tmp_path / "one").map(lambda row: {"completion": "x"})  # leaves a file beside the data
    assert texts(tmp_path / "one") == every
    pyarrow.feather.write_feather(pyarrow.Table.from_pylist(rows), tmp_path / "file.arrow", compression="uncompressed")
    assert texts(tmp_path / "file.arrow") == every
    (tmp_path / "broken.arrow").write_bytes(b"no data")
    assert "not a readable Arrow file" in stops(tmp_path / "broken.arrow")


# ---- held-out data by prompt: no leak, no dependence on the order of rows, the right size


def example(prompt: str, response: str = "r") -> Example:
    return Example((Message("user", prompt),), (Response(response),))


def test_no_prompt_is_on_both_sides_of_real_data() -> None:
    """The sample's 200 pairs have 102 different prompts (NOTICE.md), so a split by row would leak."""
    examples = read("sample:hh_pairs").examples
    train, held = split_by_prompt(examples, 0.2, seed=0)
    prompts = [{one.prompt for one in side} for side in (train, held)]
    assert not prompts[0] & prompts[1] and len(prompts[0] | prompts[1]) == 102
    assert len(prompts[1]) == round(0.2 * 102) and len(train) + len(held) == 200


def test_the_split_depends_on_prompts_and_seed_alone() -> None:
    examples = list(read("sample:hh_pairs").examples)
    held = {prompt_key(one) for one in split_by_prompt(examples, 0.3, seed=1)[1]}
    random.Random(7).shuffle(examples)
    assert {prompt_key(one) for one in split_by_prompt(examples + examples[:50], 0.3, seed=1)[1]} == held
    assert {prompt_key(one) for one in split_by_prompt(examples, 0.3, seed=2)[1]} != held


def test_both_sides_keep_the_order_and_none_is_empty() -> None:
    examples = [example(f"p{n % 10}", str(n)) for n in range(40)]
    train, held = split_by_prompt(examples, 0.01, seed=0)
    assert (
        len(held) == 4
        and [one for one in examples if one in held] == held
        and [one for one in examples if one in train] == train
    )
    assert len(split_by_prompt(examples, 0.99, seed=0)[0]) == 4


def test_every_prompt_can_be_held_out() -> None:
    """Over many seeds each of 5 prompts is held out about equally often: 1 of 5, 500 seeds, so 100 +- 9 each."""
    examples = [example(f"p{n}") for n in range(5)]
    counts = [0] * 5
    for seed in range(500):
        counts[examples.index(split_by_prompt(examples, 0.2, seed)[1][0])] += 1
    assert min(counts) > 100 - 4 * 9 and max(counts) < 100 + 4 * 9


def test_prompt_key_is_of_the_prompt_alone() -> None:
    base = prompt_key(example("q"))
    assert base == prompt_key(example("q", "other")) == prompt_key(example(" q\n")) == prompt_key(Example("q", ()))
    different = [
        example("Q"),
        Example((Message("system", "q"),), ()),
        Example((Message("user", "q"), Message("user", "q")), ()),
    ]
    assert len({base, *(prompt_key(one) for one in different)}) == 4


@pytest.mark.parametrize(("fraction", "prompts"), [(0.0, 5), (1.0, 5), (-1, 5), (0.5, 1)])
def test_impossible_splits_are_refused(fraction: float, prompts: int) -> None:
    with pytest.raises(UserError):
        split_by_prompt([example(f"p{n}") for n in range(prompts)], fraction, seed=0)


def test_official_cut_of_hh_stays_on_one_side(shared_data: Path) -> None:
    """The published train and test files of the data were cut by prompt; keys of ours do not join them."""
    keys = [
        {prompt_key(one) for one in read(shared_data / f"hh/helpful_base_{part}.jsonl.gz", on_error="skip").examples}
        for part in ("train", "test")
    ]
    assert not keys[0] & keys[1]
