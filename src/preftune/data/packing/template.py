"""The text that a model's chat template writes for a conversation, with tools and tool calls."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property
from typing import Any

from preftune.data.images import IMAGES, parts
from preftune.data.packing import thoughts
from preftune.data.records import FACTS, Message, Response
from preftune.errors import UserError
from preftune.language import t

Tools = Sequence[Mapping[str, Any]]

PLAIN = (
    "{% for m in messages %}{{ '\n\n' ~ {'user': 'Human', 'assistant': 'Assistant'}.get(m.role, m.role | title) ~ ': ' ~ m.content }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '\n\nAssistant:' }}{% endif %}"
)
"""The chat template for models that have none."""

TEXT = "{% for m in messages %}{{ m.content }}{% endfor %}"
"""That of a model that has learned to go on with a text."""

JOIN_SYSTEM = (
    "{% if messages | length > 1 and messages[0].role == 'system' and messages[1].role == 'user' and messages[0].content is string "
    "and messages[1].content is string %}{% set messages = [dict(messages[1], content=messages[0].content ~ '\n\n' ~ messages[1].content)] "
    "+ messages[2:] %}{% endif %}"
)
"""Before a chat template: puts a system turn in front of the text of the first user turn."""

OWN_SYSTEM = (
    "{{% if messages and messages[0].role != 'system' %}}"
    "{{% set messages = [{{'role': 'system', 'content': {text}}}] + messages %}}{{% endif %}}"
)
"""Before a chat template: begins a conversation without a system turn with this one."""

ENDING = (
    "{{% set whole %}}{template}{{% endset %}}{{% if add_generation_prompt or messages[-1].role != 'assistant' %}}{{{{ whole }}}}"
    "{{% else %}}{{{{ {answered} }}}}{{% endif %}}"
)
"""Around a chat template: writes a conversation that ends with an answer as `answered` says."""

_REASONING = ("reasoning_content", "thinking")
_TOOL, _CALL, _THOUGHT, _SYSTEM = "preftune0tool", "preftune0call", "preftune0thought", "preftune0system"
_SAID = "preftune0said"
_FIX = "Use a model whose template has them, or name a template file: chat_template=FILE.jinja."


def _more(turn: Message) -> dict[str, Any]:
    """What the template reads beside text and images."""
    return {name: value for name, value in turn.extra.items() if name not in (IMAGES, FACTS)}


def writes_parts_alone(tokenizer: Any) -> bool:
    """Whether the chat template writes the text of a turn only where it is in a list of parts, as some vision-language models have it."""

    def writes(content: Any) -> bool:
        try:
            return _SAID in tokenizer.apply_chat_template([{"role": "user", "content": content}], tokenize=False)
        except Exception:  # templates raise errors of many kinds
            return False

    return bool(tokenizer.chat_template) and not writes(_SAID) and writes([{"type": "text", "text": _SAID}])


class Refused(Exception):
    """The chat template cannot write this conversation."""

    def __init__(self, why: object, fix: str = "", turns: Sequence[Message] = ()) -> None:
        self.why, self.fix, self.turns = str(why) or type(why).__name__, fix, turns
        super().__init__(self.why)


class Template:
    """The chat template of a tokenizer, or `PLAIN` if it has none. `hide` replaces the control tokens in the text of a message."""

    def __init__(self, tokenizer: Any, hide: Callable[[str], str]) -> None:
        self.tokenizer, self.hide = tokenizer, hide
        self.in_parts = writes_parts_alone(tokenizer)
        self.shows_reasoning = cache(self._shows_reasoning)

    def prompt(self, turns: Sequence[Message], tools: Tools = (), *, thinking: bool = False) -> str:
        """The text up to where the next response begins; with `thinking` that of a model that is asked to think, if it can be.

        Raises Refused for a conversation that the template cannot write.
        """
        if tools and not self.shows_tools:
            raise Refused("the record has tools, and the model's chat template does not show tools", _FIX)
        if any("tool_calls" in turn.extra for turn in turns):
            self._require_calls()
        return self._write(turns, tools, cue=True, **({"enable_thinking": True, "thinking": True} if thinking else {}))

    def after_answer(self, turns: Sequence[Message], ends: Iterable[str]) -> str:
        """The text from behind an answer and its end-of-turn token (one of `ends`) to where the next answer begins, with `turns` between.

        It depends on these turns alone. A template that leaves out the results of tools gets them as user turns. Raises Refused.
        """
        if not self._shows_results:
            turns = [Message("user", turn.content) if turn.role == "tool" else turn for turn in turns]
        before, shown, _ = self._behind_answer([replace(turns[0], content=_TOOL), *turns[1:]]).partition(_TOOL)
        if not shown:
            raise Refused(t("the chat template writes no {role} turn behind an answer", turns[0].role), _FIX)
        return self._behind_answer(turns)[
            min((before.find(end) + len(end) for end in ends if end in before), default=0) :
        ]

    def _behind_answer(self, turns: Sequence[Message]) -> str:
        """What follows the text of an answer: it calls the tools whose results are among `turns`, if the template shows calls."""
        results = [turn.extra for turn in turns if turn.role == "tool"] if self.shows_calls else []
        call = lambda extra: {"name": extra.get("name", _CALL), "arguments": {_SAID: _SAID}}
        calls = [
            {"id": extra.get("tool_call_id", "preftune0"), "type": "function", "function": call(extra)}
            for extra in results
        ]
        answer = Message("assistant", "", {"tool_calls": calls}) if calls else Message("assistant", _SAID)
        _, answered, behind = self._write([Message("user", "Hi"), answer, *turns], (), cue=True).rpartition(_SAID)
        if not answered:
            raise Refused("the chat template leaves out or changes an answer that other turns follow", _FIX)
        return behind

    @property
    def takes_system(self) -> bool:
        """Whether the text of a system turn is in what the template writes."""
        try:
            return _SYSTEM in self._write([Message("system", _SYSTEM), Message("user", "Hi")], (), cue=True)
        except Refused:
            return False

    def join_system(self) -> None:
        """Let the template write a system turn at the start of the first user turn, also when the saved model uses it."""
        self._put_before(JOIN_SYSTEM)

    def begin_with(self, system: str) -> None:
        """Let the template write this system turn where a conversation has none, also when other programs use the saved model."""
        if not self.takes_system:
            self.join_system()
        self._put_before(OWN_SYSTEM.format(text=json.dumps(system, ensure_ascii=False)))

    def _put_before(self, start: str) -> None:
        own = self.tokenizer.chat_template or PLAIN
        self.tokenizer.chat_template = (
            {name: start + text for name, text in own.items()} if isinstance(own, dict) else start + own
        )

    def spoken(self, response: Response) -> Response:
        """The response with its reasoning in its text, if the template leaves reasoning out."""
        hidden = [key for key in _REASONING if response.extra.get(key) and not self.shows_reasoning(key)]
        if not hidden or "tool_calls" in response.extra:
            return response
        text = thoughts.as_text(str(response.extra[hidden[0]]), response.text)
        return replace(
            response, text=text, extra={key: value for key, value in response.extra.items() if key not in hidden}
        )

    def writes(self, response: Response) -> bool:
        """Whether the response is more than its text, so that only the template can write it."""
        return "tool_calls" in response.extra or any(response.extra.get(key) for key in _REASONING)

    def response(self, prompt: str, turns: str | Sequence[Message], tools: Tools, response: Response) -> str:
        """What the template writes for a response behind `prompt`, which is the text of `turns`, with its end-of-turn token."""
        if "tool_calls" in response.extra:
            self._require_calls()
        if isinstance(turns, str):
            raise Refused(
                "a response with a tool call or reasoning needs a prompt of messages", "Write the prompt as messages."
            )
        whole = self._write([*turns, Message("assistant", response.text, response.extra)], tools, cue=False)
        same = next((at for at, (a, b) in enumerate(zip(prompt, whole)) if a != b), min(len(prompt), len(whole)))
        # only the cue for the response may differ: some templates open a thought there that they leave out in the history
        if same < len(prompt) and same < len(self._write(turns, tools, cue=False)):
            raise Refused(
                "the chat template changes the prompt when a response with a tool call or reasoning follows", _FIX
            )
        return thoughts.behind(prompt, whole[same:].rstrip(), finished=True)

    def error(self, refused: Refused) -> UserError:
        """The refusal in words: which turn it is about, and what helps."""
        at = self.refused_turn(refused)
        if at is None:
            return UserError(refused.why, fix=refused.fix)
        turns = refused.turns
        joins = turns[at].role == "system" and at == 0 and len(turns) > 1 and turns[1].role == "user"
        fix = (
            "Add --system join to put the text of the system turn into the first user turn."
            if joins
            else "Check the order of the turns."
        )
        return UserError(
            t("the chat template refuses turn {turn} ({role}): {why}", at + 1, turns[at].role, refused.why), fix=fix
        )

    def refused_turn(self, refused: Refused) -> int | None:
        """Index of the first turn that the template does not take, if that is the reason."""
        turns = refused.turns
        return next((n for n in range(len(turns) - 1, 0, -1) if self._takes(turns[:n])), 0) if turns else None

    def _takes(self, turns: Sequence[Message]) -> bool:
        try:
            self._write(turns, (), cue=False)
        except Refused:
            return False
        return True

    def _write(self, turns: Sequence[Message], tools: Tools, *, cue: bool, **options: Any) -> str:
        messages = [self._hidden({"role": turn.role, "content": self.content(turn), **_more(turn)}) for turn in turns]
        described, plain = self._hidden(list(tools)) or None, None if self.tokenizer.chat_template else PLAIN
        try:
            options |= {"tools": described, "chat_template": plain, "tokenize": False, "add_generation_prompt": cue}
            text = self.tokenizer.apply_chat_template(messages, **options)
        except Exception as error:  # templates raise errors of many kinds for what they don't know
            raise Refused(error, turns=turns) from error
        return str(text)

    def content(self, turn: Message) -> str | list[dict[str, str]]:
        """The text of a turn, or its parts where it has images or the template takes nothing else."""
        return parts(turn) if self.in_parts or turn.extra.get(IMAGES) else turn.content

    def _hidden(self, value: Any) -> Any:
        """The value with control tokens hidden in all its texts."""
        if isinstance(value, str):
            return self.hide(value)
        if isinstance(value, Mapping):
            return {self.hide(name): self._hidden(inner) for name, inner in value.items()}
        return [self._hidden(inner) for inner in value] if isinstance(value, list | tuple) else value

    # --- what the template can write --------------------------------------------------------------------------------------------

    def _require_calls(self) -> None:
        if not self.shows_calls:
            raise Refused("the record has a tool call, and the model's chat template has no tool calls", _FIX)

    @cached_property
    def shows_tools(self) -> bool:
        """Whether it writes what tools there are."""
        tool = {"name": _TOOL, "description": "", "parameters": {"type": "object", "properties": {}}}
        return self._shows(_TOOL, [], [{"type": "function", "function": tool}])

    @cached_property
    def shows_calls(self) -> bool:
        """Whether it writes calls of tools."""
        call = {"id": "preftune0", "type": "function", "function": {"name": _CALL, "arguments": {}}}
        return self._shows(_CALL, [Message("assistant", "", {"tool_calls": [call]})], [])

    @cached_property
    def _shows_results(self) -> bool:
        try:
            return _TOOL in self._behind_answer([Message("tool", _TOOL, {"name": _CALL, "tool_call_id": "preftune0"})])
        except Refused:
            return False

    def _shows_reasoning(self, key: str) -> bool:
        return self._shows(_THOUGHT, [Message("assistant", "Hi", {key: _THOUGHT})], [])

    def _shows(self, name: str, turns: list[Message], tools: Tools) -> bool:
        """Whether the name is in what the template writes."""
        try:
            return name in self._write([Message("user", "Hi"), *turns], tools, cue=False)
        except Refused:
            return False
