"""The Modelfile with which Ollama runs a GGUF file: its chat template in Ollama's language, and where an answer ends."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.packing.chat import ChatTokenizer

Turns = Sequence[tuple[str, str]]
_TEXTS = {"system": "preftune0system", "user": "preftune0question", "assistant": "preftune0answer"}
_SYSTEM, _USER, _ASSISTANT = _TEXTS.items()


@dataclass(frozen=True)
class Frames:
    """What a chat template writes around the text of each turn."""

    opening: str
    """At the start of a conversation without a system turn, for instance a system text of its own."""
    turns: dict[str, tuple[str, str]]
    """Before and after the text, by role."""
    cue: str
    """Before the answer."""

    def write(self, turns: Turns) -> str:
        """A conversation up to where the answer begins."""
        opening = "" if turns[0][0] == "system" else self.opening
        return opening + "".join(self.turns[role][0] + text + self.turns[role][1] for role, text in turns) + self.cue


def modelfile(chat: ChatTokenizer, file: str) -> str:
    """The Modelfile for the GGUF file of this name in the same folder.

    Ollama reads some chat templates from the GGUF file itself. That must do where a template is more than texts around turns.
    """
    frames = find_frames(chat) if chat.tokenizer.chat_template else None
    ends = [chat.tokenizer.convert_ids_to_tokens(end) for end in sorted(chat.turn_ends)]
    lines = [
        f"FROM ./{file}",
        "PARAMETER repeat_penalty 1",
    ]  # Ollama's own is 1.1, which changes even the most probable answer
    if frames is not None and '"""' not in (template := in_go(frames)):
        lines += [f'TEMPLATE """{template}"""']
    return "\n".join([*lines, *(f'PARAMETER stop "{end}"' for end in ends)]) + "\n"


def in_go(frames: Frames) -> str:
    """The same in the template language of Go, which Ollama uses. Without a frame for it, a system turn begins the first question."""
    plain = lambda text: text.replace("{{", '{{ "{{" }}')
    joined = "" if "system" in frames.turns else "{{ if and $.System (eq $n 1) }}{{ $.System }}\n\n{{ end }}"
    cases = [
        f'{{{{ {"else " * (n > 0)}if eq .Role "{role}" }}}}{plain(before)}{joined * (role == "user")}{{{{ .Content }}}}{plain(after)}'
        for n, (role, (before, after)) in enumerate(frames.turns.items())
    ]
    opening = f"{{{{ if not .System }}}}{plain(frames.opening)}{{{{ end }}}}" if frames.opening else ""
    return f"{opening}{{{{ range {'$n, $_ := ' * bool(joined)}.Messages }}}}{''.join(cases)}{{{{ end }}}}{{{{ end }}}}{plain(frames.cue)}"


def find_frames(chat: ChatTokenizer) -> Frames | None:
    """The frames of a chat template; None if they do not make what the template makes."""
    bos = chat.tokenizer.bos_token or ""
    adds_bos = bool(bos) and chat.tokenizer("a").input_ids[:1] == [chat.tokenizer.bos_token_id]

    def write(*turns: tuple[str, str], cue: bool = True) -> str:
        asked: list[dict[str, Any]] = [{"role": role, "content": text} for role, text in turns]
        text = str(chat.tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=cue))
        return text.removeprefix(bos) if adds_bos else text  # else there would be two

    try:
        start, between, again, end = _split(write(_USER, _ASSISTANT, _USER))
        after_user = _split(write(_USER, cue=False))[-1]
        after_answer = _split(write(_USER, _ASSISTANT, cue=False))[-1]
        before_user = again.removeprefix(after_answer)
        turns = {
            "user": (before_user, after_user),
            "assistant": (between.removeprefix(after_user), after_answer),
        }
        frames = Frames(start.removesuffix(before_user), turns, end.removeprefix(after_user))
        talks: list[tuple[tuple[str, str], ...]] = [(_USER,), (_USER, _ASSISTANT, _USER)]
        if chat.template.takes_system:
            before, after, _ = _split(write(_SYSTEM, _USER))
            turns["system"] = (before, after.removesuffix(before_user))
            talks += [(_SYSTEM, *talk) for talk in talks]
        return frames if all(frames.write(talk) == write(*talk) for talk in talks) else None
    except Exception:  # a template may raise anything, or write the turns in another order
        return None


def _split(text: str) -> list[str]:
    """What stands around the texts of the turns."""
    for marker in _TEXTS.values():
        text = text.replace(marker, "\0")
    return text.split("\0")
