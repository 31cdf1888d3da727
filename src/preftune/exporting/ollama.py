"""Build an Ollama Modelfile for a GGUF file: the chat template as a Go template, and the stop tokens."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.packing.chat import ChatTokenizer

Turns = Sequence[tuple[str, str]]
_PLACEHOLDERS = {"system": "preftune0system", "user": "preftune0question", "assistant": "preftune0answer"}
_SYSTEM, _USER, _ASSISTANT = _PLACEHOLDERS.items()


@dataclass(frozen=True)
class TurnFrames:
    """The fixed strings that a chat template puts around each turn."""

    opening: str
    """Start of a conversation that has no system turn, such as a default system prompt."""
    turns: dict[str, tuple[str, str]]
    """Prefix and suffix of a turn, by role."""
    cue: str
    """The generation prompt."""

    def write(self, turns: Turns) -> str:
        """Render a conversation, up to and including the generation prompt."""
        rendered = "" if turns[0][0] == "system" else self.opening
        for role, text in turns:
            prefix, suffix = self.turns[role]
            rendered += prefix + text + suffix
        return rendered + self.cue


def build_modelfile(chat: ChatTokenizer, file: str) -> str:
    """Return the Modelfile for the GGUF file named `file` in the same folder.

    A chat template that is more than fixed strings around turns is omitted; Ollama can read some from the GGUF file.
    """
    frames = infer_turn_frames(chat) if chat.tokenizer.chat_template else None
    stop_tokens = [chat.tokenizer.convert_ids_to_tokens(end) for end in sorted(chat.turn_ends)]
    # Ollama's default penalty is 1.1, which changes even greedy decoding.
    lines = [f"FROM ./{file}", "PARAMETER repeat_penalty 1"]
    if frames is not None:
        template = render_go_template(frames)
        if '"""' not in template:
            lines.append(f'TEMPLATE """{template}"""')
    lines += [f'PARAMETER stop "{token}"' for token in stop_tokens]
    return "\n".join(lines) + "\n"


def render_go_template(frames: TurnFrames) -> str:
    """Render the frames as a Go template. Without a system role, the system prompt starts the first user turn."""
    inline_system = "system" not in frames.turns
    parts = []
    if frames.opening:
        parts += ["{{ if not .System }}", _escape_go(frames.opening), "{{ end }}"]
    parts.append("{{ range $n, $_ := .Messages }}" if inline_system else "{{ range .Messages }}")
    keyword = "if"
    for role, (prefix, suffix) in frames.turns.items():
        parts += ["{{ " + keyword + ' eq .Role "' + role + '" }}', _escape_go(prefix)]
        if inline_system and role == "user":
            parts.append("{{ if and $.System (eq $n 1) }}{{ $.System }}\n\n{{ end }}")
        parts += ["{{ .Content }}", _escape_go(suffix)]
        keyword = "else if"
    parts += ["{{ end }}{{ end }}", _escape_go(frames.cue)]
    return "".join(parts)


def _escape_go(text: str) -> str:
    return text.replace("{{", '{{ "{{" }}')


def infer_turn_frames(chat: ChatTokenizer) -> TurnFrames | None:
    """Infer the frames of a chat template, or return None if no frames reproduce its output."""
    bos = chat.tokenizer.bos_token or ""
    adds_bos = bool(bos) and chat.tokenizer("a").input_ids[:1] == [chat.tokenizer.bos_token_id]

    def write(*turns: tuple[str, str], cue: bool = True) -> str:
        messages: list[dict[str, Any]] = [{"role": role, "content": text} for role, text in turns]
        text = str(chat.tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=cue))
        return text.removeprefix(bos) if adds_bos else text  # avoid a double BOS

    try:
        start, between, again, end = _split_at_placeholders(write(_USER, _ASSISTANT, _USER))
        after_user = _split_at_placeholders(write(_USER, cue=False))[-1]
        after_answer = _split_at_placeholders(write(_USER, _ASSISTANT, cue=False))[-1]
        before_user = again.removeprefix(after_answer)
        turns = {
            "user": (before_user, after_user),
            "assistant": (between.removeprefix(after_user), after_answer),
        }
        frames = TurnFrames(start.removesuffix(before_user), turns, end.removeprefix(after_user))
        probes: list[tuple[tuple[str, str], ...]] = [(_USER,), (_USER, _ASSISTANT, _USER)]
        if chat.template.takes_system:
            before, after, _ = _split_at_placeholders(write(_SYSTEM, _USER))
            turns["system"] = (before, after.removesuffix(before_user))
            probes += [(_SYSTEM, *probe) for probe in probes]
        if all(frames.write(probe) == write(*probe) for probe in probes):
            return frames
        return None
    except Exception:  # a template may raise anything, or reorder the turns
        return None


def _split_at_placeholders(text: str) -> list[str]:
    """Split a rendered conversation at the placeholder contents of its turns."""
    for marker in _PLACEHOLDERS.values():
        text = text.replace(marker, "\0")
    return text.split("\0")
