"""Chats as support tools export them, one turn a row, and chats that are no data yet."""

from __future__ import annotations

from pathlib import Path

import pytest

from preftune.data.formats import read, read_prompts
from preftune.errors import UserError


@pytest.mark.parametrize(
    "text",
    [
        "Ticket ID,Author role,Comment,Created at\n1,end-user,Hi?,{0}\n1,agent,Hello!,{1}\n1,end-user,Who?,{2}\n1,agent,A model.,{3}\n",
        "conversation_id,author_type,body,created_at\n1,user,Hi?,{0}\n1,admin,Hello!,{1}\n1,user,Who?,{2}\n1,admin,A model.,{3}\n",
        "会话ID,角色,内容,时间\n1,客户,Hi?,{0}\n1,客服,Hello!,{1}\n1,客户,Who?,{2}\n1,客服,A model.,{3}\n",
        "conversation,from,message,date\n1,agent,A model.,{3}\n1,customer,Who?,{2}\n1,agent,Hello!,{1}\n1,customer,Hi?,{0}\n",
    ],
    ids=["Zendesk", "Intercom", "in Chinese", "the newest first"],
)
@pytest.mark.parametrize(
    "times",
    [
        ["2024-05-01 10:00", "2024-05-01 10:05", "2024-05-01 10:06", "2024-05-02 09:00"],
        ["1714550000", "1714550300", "1714550360", "1714630000"],
        ["5/1/2024 9:58 AM", "5/1/2024 10:05 AM", "5/1/2024 10:06 AM", "5/2/2024 1:00 PM"],
        ["30.04.2024 09:58", "30.04.2024 10:05", "30.04.2024 10:06", "30.04.2024 13:00"],
        ["30.03.2025 09:58", "02.04.2025 10:05", "02.04.2025 10:06", "11.04.2025 13:00"],
        ["30/03/2025 09:58", "02/04/2025 10:05", "02/04/2025 10:06", "11/04/2025 13:00"],
        ["02/11/2025 9:58 AM", "02/11/2025 11:05 AM", "03/04/2025 12:06 PM", "03/30/2025 1:00 PM"],
        ["2025年9月30日 9:58", "2025年10月1日 10:05", "2025年10月1日 下午1:06", "2025年10月11日 8:00"],
        [
            "2025年9月30日(火) 9時58分",
            "2025年10月1日(水) 午前10時05分",
            "2025年10月1日(水) 午後1時06分",
            "2025年10月11日(土) 8時00分",
        ],
        [
            "2025년 9월 30일 오전 9:58",
            "2025년 10월 1일 오전 10:05",
            "2025년 10월 1일 오후 1:06",
            "2025년 10월 11일 오전 8:00",
        ],
        ["30. März 2025 09:58 Uhr", "1. April 2025 10:05 Uhr", "2. April 2025 10:06 Uhr", "1. Mai 2025 13:00 Uhr"],
        ["Mar 30 2025 9:58 AM", "Apr 1 2025 10:05 AM", "Apr 1 2025 1:06 PM", "Apr 11 2025 8:00 AM"],
        ["30 mars 2025 à 09:58", "1 avril 2025 à 10:05", "2 avril 2025 à 10:06", "1 mai 2025 à 13:00"],
    ],
    ids=[
        *("ISO", "seconds", "American", "German", "the day first", "the day first, with slashes", "the month first"),
        *("Chinese", "Japanese", "Korean", "German months", "English months", "French months"),
    ],
)
def test_turns_are_in_the_order_of_their_times(tmp_path: Path, text: str, times: list[str]) -> None:
    path = tmp_path / "chat.csv"
    path.write_text(text.format(*times))
    (example,) = read(path).examples
    assert [turn.content for turn in example.prompt] == ["Hi?", "Hello!", "Who?"]  # type: ignore[union-attr]
    assert example.responses[0].text == "A model."


def test_where_times_cannot_be_read_the_order_of_the_file_counts_and_a_line_says_so(tmp_path: Path) -> None:
    path = tmp_path / "chat.csv"
    path.write_text("ticket,sender,message,date\n1,user,Hi?,before lunch\n1,agent,Hello!,at noon\n")
    found = read(path)
    assert found.examples[0].responses[0].text == "Hello!"
    assert (
        "The times in 'date' are unclear, such as 'before lunch', so the order of the file counts."
        in found.account.questions
    )


@pytest.mark.parametrize(
    "text",
    [
        "[01.05.24, 10:00:12] Ann: Hi?\n[01.05.24, 10:05:00] Support: Hello!\n",
        "5/1/24, 10:00 AM - Ann: Hi?\n5/1/24, 10:05 AM - Support: Hello!\n",
        "Ann 2024-05-01 10:00:12\nHi?\n\nSupport 2024-05-01 10:05:00\nHello!\n",
        "User: Hi?\nAssistant: Hello!\n",
        "Q: Hi?\nA: Hello!\n\nQ: Who?\nA: A model.\n",
    ],
)
def test_the_lines_of_a_chat_are_no_prompts(tmp_path: Path, text: str) -> None:
    path = tmp_path / "chat.txt"
    path.write_text(text)
    with pytest.raises(UserError, match="a conversation, and not one prompt a line"):
        read_prompts(path)


def test_the_right_answer_beside_messages_is_for_rules(tmp_path: Path) -> None:
    path = tmp_path / "questions.jsonl"
    path.write_text('{"messages": [{"role": "user", "content": "2+2?"}], "answer": "4"}\n')
    assert [example.reference_answer for example in read_prompts(path).examples] == ["4"]
