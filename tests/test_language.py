"""Messages and their translations: every one has its own, with the same fields, and nothing stands there in vain."""

from __future__ import annotations

import copy
import json
import pickle
import re
from string import Formatter

import polib
import pytest

from preftune.language import (
    CATALOGUES,
    LANGUAGES,
    Message,
    current_language,
    listed,
    message_from_json,
    message_to_json,
    plural,
    t,
    translate_for_terminal,
    use_language,
)
from tests.catalogue import helps, known_words, messages, order

SAME = {"{n} GB", "README.md"}
"""Messages that are the same in every language."""


def fields(text: str) -> set[str | None]:
    return {name for _, name, _, _ in Formatter().parse(text)} - {None}


@pytest.mark.translations
@pytest.mark.parametrize("code", sorted(set(LANGUAGES) - {"en"}))
def test_every_message_is_translated(code: str) -> None:
    entries = list(polib.pofile(str(CATALOGUES / f"{code}.po")))
    known = {
        (entry.msgid, entry.msgid_plural) if entry.msgid_plural else (entry.msgid,)
        for entry in entries
        if entry.translated()
    }
    fix = "run python -m tests.catalogue, and translate the new entries"
    assert {forms: file for forms, file in messages().items() if forms not in known and forms[0] not in SAME} == {}, fix
    assert {text for text in helps() if (text,) not in known} == set(), fix
    assert [
        entry.msgid for entry in entries if (entry.msgid,) not in messages() and entry.msgid not in known_words()
    ] == [], fix


@pytest.mark.parametrize("code", sorted(set(LANGUAGES) - {"en"}))
def test_each_translation_is_listed_once_and_keeps_its_fields(code: str) -> None:
    entries = list(polib.pofile(str(CATALOGUES / f"{code}.po")))
    assert entries == sorted(entries, key=order) and len({entry.msgid for entry in entries}) == len(entries)
    half = re.compile(r"(?:\b[a-z]+ ){3,}(?![^`]*`(?:[^`]*`[^`]*`)*[^`]*$)")  # English words in a row that are no code
    assert [entry.msgstr for entry in entries if half.search(re.sub("preftune [^。]*", "", entry.msgstr))] == []
    texts = {entry.msgid: [entry.msgstr, *entry.msgstr_plural.values()] for entry in entries}
    wrong = [
        one
        for one, others in texts.items()
        if re.search(r"{\w", one) and any(fields(one) != fields(other) for other in others if other)
    ]
    assert wrong == []


def test_a_message_is_text_that_can_be_said_in_other_languages() -> None:
    fix = t("Did you mean {near}?", "`lr`")
    message = t("{where}: {what}", "a.yaml:3", t("unknown key `{name}`", "learning_rat")) + " " + fix
    assert message == "a.yaml:3: unknown key `learning_rat` Did you mean `lr`?"
    for same in (
        message,
        copy.deepcopy(message),
        pickle.loads(pickle.dumps(message)),
        message_from_json(json.loads(json.dumps(message_to_json(message)))),
    ):
        with use_language("zh"):
            assert t(same) == "a.yaml:3: 没有 `learning_rat` 这个配置项 是不是想写 `lr`？"
        assert t(same) == message


def test_words_of_users_stay_as_they_are() -> None:
    with use_language("zh"):
        assert t("unknown key `{name}`", "a list") == "没有 `a list` 这个配置项"
        assert t("unknown key `{name}`", t("a list")) == "没有 `列表` 这个配置项"
        assert t("Write {braces}") == "Write {braces}", "a text without fields is no template"


def test_numbers_decide_about_words() -> None:
    said = [plural("{n} question", "{n} questions", n) for n in (0, 1, 2)]
    assert said == ["0 questions", "1 question", "2 questions"]
    with use_language("zh"):
        assert t(said[1]) == "1 个问题"
        assert t(listed([t("accuracy"), t("loss")])) == "准确率，损失"


@pytest.mark.parametrize(
    ("locale", "code"),
    [
        ({"LANG": "zh_CN.UTF-8"}, "zh"),
        ({"LANG": "zh_CN.UTF-8", "LC_ALL": "C"}, "en"),
        ({"LANG": "fr_FR"}, "en"),
        ({}, "en"),
    ],
)
def test_the_terminal_chooses_its_language(locale: dict[str, str], code: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LC_ALL", "LC_MESSAGES", "LANG"):
        monkeypatch.delenv(name, raising=False)
    for name, value in locale.items():
        monkeypatch.setenv(name, value)
    assert current_language() == "en" and isinstance(t("Loss"), Message) and t("Loss") == "Loss", (
        "what a run writes into its files is English"
    )
    assert translate_for_terminal(t("Loss")) == {"en": "Loss", "zh": "损失"}[code]
    with use_language():
        assert current_language() == code
        with use_language("en"):
            assert current_language() == "en"


def test_a_page_says_a_message_in_the_language_of_its_reader() -> None:
    """Also one that was made for somebody else, or in the background."""
    from preftune.app.render import _environment

    said = t("People prefer the new answers.")
    with use_language("zh"):
        assert _environment.from_string("{{ said }}").render(said=said) == t(said) != str(said)
