"""The commands of a shell script with the values of their variables, as a shell would run them. Nothing is run.

A value that only a run can know, such as `$(date)` or a variable that nobody set, stands in a word after the sign UNKNOWN.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any

from tree_sitter import Language, Node, Parser

from preftune.errors import UserError
from preftune.text import read_text

UNKNOWN = "\ue000"
_BREAK, _QUOTED = "\x1f", "\x1e"
"""Where an expanded word is divided, and a sign that keeps one which is empty."""
_MOST_COMMANDS = 20_000
_NUMBERS: dict[str, Callable[[int, int], bool]] = {
    "-eq": int.__eq__,
    "-ne": int.__ne__,
    "-lt": int.__lt__,
    "-le": int.__le__,
    "-gt": int.__gt__,
    "-ge": int.__ge__,
}
SUMS: dict[type[ast.operator], Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}


@dataclass(frozen=True, slots=True)
class Command:
    words: list[str]
    variables: dict[str, str]


def code_in(word: str) -> str | None:
    """The word as it stands in the script, if only a run can know its value."""
    return word.replace(UNKNOWN, "").replace("\u00a0", " ") if UNKNOWN in word else None


class Script:
    """A script that has been read to its end."""

    def __init__(self, text: str, folder: Path) -> None:
        self.commands: list[Command] = []
        self.files: dict[str, str] = {}
        """Files that the script writes itself, with `cat > NAME <<EOF`."""
        self._folder = folder
        self._variables: dict[str, str | list[str]] = {"HOME": "~", "PWD": ".", "@": [], "*": [], "#": "0"}
        self._functions: dict[str, Node] = {}
        self._printed: list[str] | None = None
        """What `$(...)` prints, while it is read."""
        self._depth = 0
        self.read(text)

    def read(self, text: str) -> bool | None:
        return self._run(_parser().parse(text.replace("\r", "").encode()).root_node)

    # ------------------------------------------------------------ statements: True if one succeeds, None if nobody knows

    def _run(self, node: Node) -> bool | None:
        self._depth += 1
        if self._depth > 300 or len(self.commands) > _MOST_COMMANDS:
            raise UserError(
                "the script calls itself or repeats too much to be read", fix="Give the command that trains, in quotes."
            )
        try:
            known = getattr(self, f"_{node.type}", None)
            return known(node) if known else self._all(node.named_children)
        finally:
            self._depth -= 1

    def _all(self, nodes: Sequence[Node]) -> bool | None:
        status: bool | None = True
        for node in nodes:
            status = self._run(node)
        return status

    def _comment(self, node: Node) -> bool:
        return True

    def _variable_assignment(self, node: Node) -> bool:
        name, value = node.named_children[0], node.child_by_field_name("value")
        old = self._variables.get(_text(name), [])
        new: str | list[str] = (
            "" if value is None else self._words(value) if value.type == "array" else self._value(value)
        )
        if any(child.type == "+=" for child in node.children):
            new = [*([old] if isinstance(old, str) else old), *new] if isinstance(new, list) else f"{_first(old)}{new}"
        self._variables[_text(name)] = new
        return True

    def _list(self, node: Node) -> bool | None:
        first, second = node.named_children[0], node.named_children[-1]
        status, wanted = self._run(first), any(child.type == "&&" for child in node.children)
        if status is None and second.type == "variable_assignment":
            return self._one_of([[second], []])
        return self._run(second) if status in (wanted, None) else status

    def _negated_command(self, node: Node) -> bool | None:
        status = self._all(node.named_children)
        return None if status is None else not status

    def _if_statement(self, node: Node) -> bool | None:
        possible: list[list[Node]] = []
        parts = [
            [*node.children],
            *([*child.children] for child in node.children if child.type in ("elif_clause", "else_clause")),
        ]
        for part in parts:
            then = next((n for n, child in enumerate(part) if child.type == "then"), 0)
            body = [
                child for child in part[then:] if child.is_named and child.type not in ("elif_clause", "else_clause")
            ]
            status = self._all([child for child in part[:then] if child.is_named])
            if status is not False:
                possible.append(body)
            if status:
                break
        else:
            possible.append([])
        return self._one_of(possible)

    def _case_statement(self, node: Node) -> bool | None:
        value = self._value(node.named_children[0])
        possible = []
        for item in (child for child in node.named_children if child.type == "case_item"):
            end = next(n for n, child in enumerate(item.children) if child.type == ")")
            patterns = [self._value(child) for child in item.children[:end] if child.is_named]
            if UNKNOWN in value or any(fnmatchcase(value, pattern) for pattern in patterns):
                possible.append([child for child in item.children[end:] if child.is_named])
                if UNKNOWN not in value:
                    break
        return self._one_of(possible)

    def _one_of(self, possible: list[list[Node]]) -> bool | None:
        """Read all branches that may be the right one. A variable that they do not agree about is unknown afterwards."""
        if len(possible) < 2:
            return self._all(possible[0]) if possible else True
        before, results = self._variables, []
        for nodes in possible:
            self._variables = dict(before)
            self._all(nodes)
            results.append(self._variables)
        names = dict.fromkeys(name for result in results for name in result)
        same = {name: all(result.get(name) == results[0].get(name) for result in results) for name in names}
        self._variables = {name: results[0][name] if same[name] else f"{UNKNOWN}${name}" for name in names}
        return None

    def _for_statement(self, node: Node) -> bool | None:
        name, *values = [child for child in node.named_children if child.type != "do_group"]
        for value in [word for child in values for word in self._words(child)]:
            self._variables[_text(name)] = value
            self._run(node.named_children[-1])
        return True

    def _function_definition(self, node: Node) -> bool:
        self._functions[_text(node.named_children[0])] = node.named_children[-1]
        return True

    def _redirected_statement(self, node: Node) -> bool | None:
        body, *redirects = node.named_children
        here = next((self._here_document(child) for child in redirects if child.type == "heredoc_redirect"), None)
        if here is not None and body.type == "command":
            words = [word for child in body.named_children for word in self._words(child)]
            targets = [child for child in _inside(node) if child.type == "file_redirect"]
            if words[0] == "read":
                self._variables[words[-1]] = here.strip()
                return True
            if words[0] == "cat" and targets:
                self.files[self._value(targets[0].named_children[-1])] = here
                return True
            if words[0] in ("bash", "sh"):
                return self.read(here)
        return self._run(body)

    def _here_document(self, node: Node) -> str:
        start, body = (
            next(child for child in node.named_children if child.type == kind)
            for kind in ("heredoc_start", "heredoc_body")
        )
        return _text(body) if _text(start)[0] in "'\"\\" else self._between(body, 0, 0).replace("\\\n", "")

    def _command(self, node: Node) -> bool | None:
        given = [child for child in node.named_children if child.type == "variable_assignment"]
        words = [word for child in node.named_children if child not in given for word in self._words(child)]
        before = dict(self._variables)
        self._all(given)
        variables = {name: _first(value) for name, value in self._variables.items()}
        if words:
            self._variables = before
        name, arguments = (words[0], words[1:]) if words else ("", [])
        if name in self._functions:
            outer = self._variables["@"]
            self._give(arguments)
            status = self._run(self._functions[name])
            self._give(outer)
            return status
        if name == "shift":
            self._give(self._variables["@"][int(arguments[0]) if arguments else 1 :])
        if name in ("source", ".") and arguments and (self._folder / arguments[0]).is_file():
            return self.read(read_text(self._folder / arguments[0]))
        if name == "eval":
            return self.read(" ".join(arguments))
        for place, word in enumerate(words[:-1]):  # srun bash -c "..."
            if word in ("-c", "-lc") and Path(words[place - 1]).name in ("bash", "sh"):
                return self.read(words[place + 1])
        if name in ("true", ":", "false", "", "exit", "return", "cd", "set", "shift"):
            return name != "false"
        if name in _PRINT and self._printed is not None:
            self._printed.append(_PRINT[name](arguments))
        elif name not in _PRINT:
            self.commands.append(Command(words, variables))
            return None if self._printed is None else False  # `$(try-it && echo yes || echo no)` is no
        return True

    def _give(self, arguments: str | list[str]) -> None:
        """Set `$1`, `$2` ... and `$@`."""
        kept = {name: value for name, value in self._variables.items() if not name.isdigit()}
        self._variables = {**kept, "@": arguments, "*": arguments, "#": str(len(arguments))}
        self._variables |= {str(place): word for place, word in enumerate(arguments, 1)}

    def _test_command(self, node: Node) -> bool | None:
        return self._test(node.named_children[0]) if node.named_children else False

    def _test(self, node: Node) -> bool | None:
        inner = node.named_children
        signs = [_text(child) for child in node.children if child.type == "test_operator" or not child.is_named]
        if node.type == "parenthesized_expression":
            return self._test(inner[0])
        if node.type == "unary_expression":
            if signs[0] == "!":
                status = self._test(inner[-1])
                return None if status is None else not status
            value = self._set_text(inner[-1])
            return (not value) == (signs[0] == "-z") if signs[0] in ("-z", "-n") and value is not None else None
        if node.type == "binary_expression" and signs[0] in ("&&", "||", "-a", "-o"):
            both = {self._test(inner[0]), self._test(inner[-1])}
            decides = signs[0] in ("||", "-o")
            return decides if decides in both else None if None in both else not decides
        if node.type == "binary_expression":
            left, right = self._set_text(inner[0]), self._set_text(inner[-1])
            if left is None or right is None:
                return None
            if signs[0] in _NUMBERS:
                return _NUMBERS[signs[0]](int(left), int(right)) if left.isdigit() and right.isdigit() else None
            return fnmatchcase(left, right) == (signs[0] != "!=") if signs[0] in ("=", "==", "!=") else None
        value = self._set_text(node)
        return None if value is None else bool(value)

    def _set_text(self, node: Node) -> str | None:
        """The text for a comparison, where a variable that nobody set is empty. None if it is unknown."""
        text = re.sub(rf"{UNKNOWN}\$\{{?\w+\}}?", "", self._value(node))
        return None if UNKNOWN in text else text

    # ------------------------------------------------------------ words

    def _words(self, node: Node) -> list[str]:
        """What one word of the script becomes: no, one or several words."""
        return [word.replace(_QUOTED, "") for word in self._expanded(node).split(_BREAK) if word]

    def _value(self, node: Node) -> str:
        return self._expanded(node, quoted=True).replace(_BREAK, " ").replace(_QUOTED, "")

    def _expanded(self, node: Node, quoted: bool = False) -> str:
        text = _text(node)
        if node.type == "raw_string":
            return _QUOTED + text[1:-1]
        if node.type == "ansi_c_string":
            return _QUOTED + text[2:-1].replace("\\n", "\n").replace("\\t", "\t").replace("\\'", "'")
        if node.type == "string":
            inner = re.sub(r'\\([$`"\\]|\n)', lambda match: match[1].strip("\n"), self._between(node, 1, 1))
            array = _BREAK in inner or re.fullmatch(r'"\$(@|\{\w+\[@\]\})"', text)
            return inner if array else _QUOTED + inner
        if node.type in ("array", "concatenation", "command_name"):
            parts = [self._expanded(child, quoted) for child in node.named_children if child.type != "comment"]
            return (_BREAK if node.type == "array" else "").join(parts)
        if node.type in ("simple_expansion", "expansion", "command_substitution", "arithmetic_expansion"):
            value = getattr(self, f"_of_{node.type}")(node)
            words = [value] if isinstance(value, str) else value
            if not quoted:
                words = [re.sub(r"[ \t\n]+", _BREAK, word) for word in words]
            return (
                _BREAK.join(words)
                if isinstance(value, str) or not quoted
                else _BREAK.join(_QUOTED + word for word in words)
            )
        return re.sub(r"\\(\n|.)", lambda match: match[1].strip("\n"), text)

    def _between(self, node: Node, start: int, end: int) -> str:
        """The text of a node with its expansions filled in, without so many characters at its ends."""
        source, place, parts = node.text or b"", start, []
        for child in _expansions(node):
            text = _text(child)
            space = text[: len(text) - len(text.lstrip())]  # the parser counts it to the expansion
            parts += [
                source[place : child.start_byte - node.start_byte].decode(),
                space,
                self._expanded(child, quoted=True),
            ]
            place = child.end_byte - node.start_byte
        return "".join([*parts, source[place : len(source) - end].decode()])

    def _of_simple_expansion(self, node: Node) -> str | list[str]:
        return self._variables.get(_text(node.named_children[0]), _unknown(_text(node)))

    def _of_expansion(self, node: Node) -> str | list[str]:
        place = next(
            n
            for n, child in enumerate(node.children)
            if child.type in ("variable_name", "special_variable_name", "subscript")
        )
        name, before = _text(node.children[place]), node.children[place - 1].type
        sign = next((child.type for child in node.children[place + 1 :] if not child.is_named), "}")
        rest = [self._value(child) for child in node.children[place + 1 :] if child.is_named]
        value = self._variables.get(name, self._variables.get(re.sub(r"\[[@*\d]+\]$", "", name)))
        if (index := re.search(r"\[(\d+)\]$", name)) and isinstance(value, list):
            value = (value[int(index[1]) :] or [""])[0]
        if value is not None and not name.endswith(("[@]", "[*]")) and name not in "@*":
            value = _first(value)
        if before == "#":
            return str(len(value or ""))
        if sign.strip(":") in ("-", "=", "+", "?") and sign != ":":
            is_set = value is not None and not (sign[0] == ":" and value in ("", []))
            if sign[-1] == "+":
                return "".join(rest) if is_set else ""
            if not is_set and sign[-1] != "?":
                value = "".join(rest)
                self._variables |= {name: value} if sign[-1] == "=" else {}
            return _unknown(_text(node)) if value is None else value
        if value is None or sign == "}":
            return _unknown(_text(node)) if value is None else value
        if sign in ("#", "##", "%", "%%") and rest:
            return _trimmed(_first(value), sign, rest[0])
        if sign in ("/", "//") and rest:
            return _first(value).replace(rest[0], "".join(rest[1:]), -1 if sign == "//" else 1)
        return _unknown(_text(node))

    def _of_command_substitution(self, node: Node) -> str:
        outer, self._printed = self._printed, []
        commands = len(self.commands)
        status, printed = self._all(node.named_children), self._printed
        self._printed = outer
        del self.commands[commands:]
        return "\n".join(printed) if printed and status is not None else _unknown(_text(node))

    def _of_arithmetic_expansion(self, node: Node) -> str:
        number = whole_number(
            self._between(node, 3, 2).replace(_QUOTED, ""), lambda name: _first(self._variables.get(name, ""))
        )
        return _unknown(_text(node)) if number is None else str(number)


def _printed_number(words: Sequence[str]) -> str:
    number = whole_number(" ".join(words), lambda name: "")
    return _unknown(" ".join(["expr", *words])) if number is None else str(number)


_PRINT: dict[str, Callable[[Sequence[str]], str]] = {
    "echo": lambda words: " ".join(word for word in words if word not in ("-n", "-e")),
    "printf": lambda words: _unknown(" ".join(["printf", *words])),
    "pwd": lambda words: ".",
    "expr": _printed_number,
    "basename": lambda words: Path(words[0]).name.removesuffix("".join(words[1:])) if words else "",
    "dirname": lambda words: str(Path(words[0]).parent) if words else "",
}
"""Commands that print what their words say."""


@cache
def _parser() -> Parser:
    import tree_sitter_bash

    return Parser(Language(tree_sitter_bash.language()))


def _unknown(text: str) -> str:
    """Code as one word: its spaces become such that do not divide words."""
    return UNKNOWN + re.sub(r"\s+", "\u00a0", text.strip())


def _text(node: Node) -> str:
    return (node.text or b"").decode()


def _first(value: str | list[str]) -> str:
    return value if isinstance(value, str) else (*value, "")[0]


def _inside(node: Node) -> Iterator[Node]:
    for child in node.named_children:
        yield child
        yield from _inside(child)


def _expansions(node: Node) -> Iterator[Node]:
    for child in node.named_children:
        if child.type.endswith(("expansion", "substitution")):
            yield child
        else:
            yield from _expansions(child)


def _trimmed(value: str, sign: str, pattern: str) -> str:
    """`${NAME#pattern}` and its like: without the shortest or the longest beginning or end that fits."""
    ends = range(len(value) + 1)
    if sign[0] == "#":
        fitting = [value[end:] for end in ends if fnmatchcase(value[:end], pattern)]
    else:
        fitting = [value[:end] for end in reversed(ends) if fnmatchcase(value[end:], pattern)]
    return fitting[-1 if len(sign) > 1 else 0] if fitting else value


def whole_number(text: str, value_of: Callable[[str], str]) -> int | None:
    """The result of a sum in a shell, with the values of its variables. None if it is more than a sum, or not known."""

    def result(node: ast.AST) -> int:
        if isinstance(node, ast.BinOp) and type(node.op) in SUMS:
            operation = ast.FloorDiv if isinstance(node.op, ast.Div) else type(node.op)
            return int(SUMS[operation](result(node.left), result(node.right)))
        return int(value_of(node.id)) if isinstance(node, ast.Name) else int(ast.literal_eval(node))

    try:
        return result(ast.parse(text.strip().replace("$", ""), mode="eval").body)
    except (ArithmeticError, SyntaxError, TypeError, ValueError):
        return None
