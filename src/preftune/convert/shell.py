"""A static shell interpreter: list a script's commands with their variables expanded, without running anything.

A value that is only known at run time, such as `$(date)` or an unset variable, stays in its word as source code,
preceded by the marker `UNKNOWN`.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from tree_sitter import Language, Node, Parser

from preftune.errors import UserError
from preftune.text import read_text

UNKNOWN = "\ue000"
_BREAK, _QUOTED = "\x1f", "\x1e"
"""Markers for word splitting: a boundary between words, and a quoted word that is kept even if it is empty."""
_MAX_COMMANDS = 20_000
_INTEGER_COMPARISONS: dict[str, Callable[[int, int], bool]] = {
    "-eq": int.__eq__,
    "-ne": int.__ne__,
    "-lt": int.__lt__,
    "-le": int.__le__,
    "-gt": int.__gt__,
    "-ge": int.__ge__,
}
ARITHMETIC_OPERATORS: dict[type[ast.operator], Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}


@dataclass(frozen=True, slots=True)
class ShellCommand:
    """A simple command after expansion, with the variables that are set when it runs."""

    words: list[str]
    variables: dict[str, str]


def get_unresolved_code(word: str) -> str | None:
    """Return the word as written in the script if its value is only known at run time, otherwise None."""
    if UNKNOWN not in word:
        return None
    return word.replace(UNKNOWN, "").replace("\u00a0", " ")


class ShellScript:
    """A shell script, interpreted on construction.

    Handlers are looked up by tree-sitter node type: `_<type>` for statements and `_of_<type>` for expansions.
    """

    def __init__(self, text: str, folder: Path) -> None:
        self.commands: list[ShellCommand] = []
        self.files: dict[str, str] = {}
        """Files that the script writes with `cat > NAME <<EOF`."""
        self._folder = folder
        self._variables: dict[str, str | list[str]] = {"HOME": "~", "PWD": ".", "@": [], "*": [], "#": "0"}
        self._functions: dict[str, Node] = {}
        self._printed: list[str] | None = None
        """Output captured so far by the `$(...)` being interpreted; None outside one."""
        self._depth = 0
        self.read(text)

    def read(self, text: str) -> bool | None:
        """Interpret more shell code in the current state, and return its status."""
        return self._run(_get_parser().parse(text.replace("\r", "").encode()).root_node)

    # --- statements: the status is True for success, False for failure, and None if unknown ---

    def _run(self, node: Node) -> bool | None:
        self._depth += 1
        if self._depth > 300 or len(self.commands) > _MAX_COMMANDS:
            raise UserError(
                "the script calls itself or repeats too much to be read", fix="Give the command that trains, in quotes."
            )
        try:
            handler = getattr(self, f"_{node.type}", None)
            if handler:
                return handler(node)
            return self._run_all(node.named_children)
        finally:
            self._depth -= 1

    def _run_all(self, nodes: Sequence[Node]) -> bool | None:
        status: bool | None = True
        for node in nodes:
            status = self._run(node)
        return status

    def _comment(self, node: Node) -> bool:
        return True

    def _variable_assignment(self, node: Node) -> bool:
        name = _get_text(node.named_children[0])
        value_node = node.child_by_field_name("value")
        previous = self._variables.get(name, [])
        value: str | list[str]
        if value_node is None:
            value = ""
        elif value_node.type == "array":
            value = self._expand_words(value_node)
        else:
            value = self._expand_text(value_node)
        if any(child.type == "+=" for child in node.children):
            if isinstance(value, list):
                value = [*_as_list(previous), *value]
            else:
                value = f"{_as_scalar(previous)}{value}"
        self._variables[name] = value
        return True

    def _list(self, node: Node) -> bool | None:
        """Interpret `a && b` or `a || b`."""
        second = node.named_children[-1]
        status = self._run(node.named_children[0])
        is_and = any(child.type == "&&" for child in node.children)
        if status is None and second.type == "variable_assignment":
            return self._run_branches([[second], []])
        if status is None or status == is_and:
            return self._run(second)
        return status

    def _negated_command(self, node: Node) -> bool | None:
        return _negate(self._run_all(node.named_children))

    def _if_statement(self, node: Node) -> bool | None:
        branches: list[list[Node]] = []
        clause_types = ("elif_clause", "else_clause")
        clauses = [node, *(child for child in node.children if child.type in clause_types)]
        for clause in clauses:
            children = clause.children
            then = next((index for index, child in enumerate(children) if child.type == "then"), 0)
            body = [child for child in children[then:] if child.is_named and child.type not in clause_types]
            status = self._run_all([child for child in children[:then] if child.is_named])
            if status is not False:
                branches.append(body)
            if status:
                break
        else:
            branches.append([])
        return self._run_branches(branches)

    def _case_statement(self, node: Node) -> bool | None:
        value = self._expand_text(node.named_children[0])
        branches = []
        for item in _children_of_type(node, "case_item"):
            end = next(index for index, child in enumerate(item.children) if child.type == ")")
            patterns = [self._expand_text(child) for child in item.children[:end] if child.is_named]
            if UNKNOWN in value or any(fnmatchcase(value, pattern) for pattern in patterns):
                branches.append([child for child in item.children[end:] if child.is_named])
                if UNKNOWN not in value:
                    break
        return self._run_branches(branches)

    def _run_branches(self, branches: list[list[Node]]) -> bool | None:
        """Interpret every branch that may be taken. Variables on which the branches disagree become unknown."""
        if not branches:
            return True
        if len(branches) == 1:
            return self._run_all(branches[0])
        before = self._variables
        results = []
        for nodes in branches:
            self._variables = dict(before)
            self._run_all(nodes)
            results.append(self._variables)
        self._variables = {}
        for name in dict.fromkeys(chain.from_iterable(results)):
            if all(result.get(name) == results[0].get(name) for result in results):
                self._variables[name] = results[0][name]
            else:
                self._variables[name] = f"{UNKNOWN}${name}"
        return None

    def _for_statement(self, node: Node) -> bool | None:
        name, *values = [child for child in node.named_children if child.type != "do_group"]
        for value in self._expand_all(values):
            self._variables[_get_text(name)] = value
            self._run(node.named_children[-1])
        return True

    def _function_definition(self, node: Node) -> bool:
        self._functions[_get_text(node.named_children[0])] = node.named_children[-1]
        return True

    def _redirected_statement(self, node: Node) -> bool | None:
        body, *redirects = node.named_children
        heredoc = next((self._read_heredoc(child) for child in redirects if child.type == "heredoc_redirect"), None)
        if heredoc is not None and body.type == "command":
            words = self._expand_all(body.named_children)
            targets = [child for child in _iter_descendants(node) if child.type == "file_redirect"]
            if words[0] == "read":
                self._variables[words[-1]] = heredoc.strip()
                return True
            if words[0] == "cat" and targets:
                self.files[self._expand_text(targets[0].named_children[-1])] = heredoc
                return True
            if words[0] in ("bash", "sh"):
                return self.read(heredoc)
        return self._run(body)

    def _read_heredoc(self, node: Node) -> str:
        delimiter = next(_children_of_type(node, "heredoc_start"))
        body = next(_children_of_type(node, "heredoc_body"))
        if _get_text(delimiter)[0] in "'\"\\":  # a quoted delimiter disables expansion
            return _get_text(body)
        return self._interpolate(body, 0, 0).replace("\\\n", "")

    def _command(self, node: Node) -> bool | None:
        assignments = [*_children_of_type(node, "variable_assignment")]
        words = self._expand_all([child for child in node.named_children if child not in assignments])
        before = dict(self._variables)
        self._run_all(assignments)
        variables = {name: _as_scalar(value) for name, value in self._variables.items()}
        if words:
            self._variables = before  # assignments before a command apply to that command only
        name, *arguments = words or [""]
        if name in self._functions:
            return self._call_function(name, arguments)
        if name == "shift":
            count = int(arguments[0]) if arguments else 1
            self._set_arguments(self._variables["@"][count:])
        code = self._find_nested_code(name, arguments)
        if code is not None:
            return self.read(code)
        if name in ("true", ":", "false", "", "exit", "return", "cd", "set", "shift"):
            return name != "false"
        if name in _SIMULATED_COMMANDS:
            if self._printed is not None:
                self._printed.append(_SIMULATED_COMMANDS[name](arguments))
            return True
        self.commands.append(ShellCommand(words, variables))
        # Inside `$(...)` an external command counts as failed, so `$(try-it && echo yes || echo no)` gives "no".
        return None if self._printed is None else False

    def _call_function(self, name: str, arguments: list[str]) -> bool | None:
        outer_arguments = self._variables["@"]
        self._set_arguments(arguments)
        status = self._run(self._functions[name])
        self._set_arguments(outer_arguments)
        return status

    def _find_nested_code(self, name: str, arguments: list[str]) -> str | None:
        """Return the shell code that a command runs through `source`, `eval` or `bash -c`, if any."""
        if name in ("source", ".") and arguments and (self._folder / arguments[0]).is_file():
            return read_text(self._folder / arguments[0])
        if name == "eval":
            return " ".join(arguments)
        words = [name, *arguments]
        for index, word in enumerate(words[:-1]):  # srun bash -c "..."
            if word in ("-c", "-lc") and Path(words[index - 1]).name in ("bash", "sh"):
                return words[index + 1]
        return None

    def _set_arguments(self, arguments: str | list[str]) -> None:
        """Set `$1`, `$2` ... and `$@`."""
        kept = {name: value for name, value in self._variables.items() if not name.isdigit()}
        self._variables = {**kept, "@": arguments, "*": arguments, "#": str(len(arguments))}
        self._variables |= {str(position): word for position, word in enumerate(arguments, 1)}

    def _test_command(self, node: Node) -> bool | None:
        if not node.named_children:
            return False
        return self._evaluate_test(node.named_children[0])

    def _evaluate_test(self, node: Node) -> bool | None:
        operands = node.named_children
        operators = [_get_text(child) for child in node.children if child.type == "test_operator" or not child.is_named]
        if node.type == "parenthesized_expression":
            return self._evaluate_test(operands[0])
        if node.type == "unary_expression":
            return self._evaluate_unary(operators[0], operands[-1])
        if node.type == "binary_expression":
            if operators[0] in ("&&", "||", "-a", "-o"):
                return self._evaluate_logical(operators[0], operands[0], operands[-1])
            return self._evaluate_comparison(operators[0], operands[0], operands[-1])
        value = self._expand_operand(node)
        return None if value is None else bool(value)

    def _evaluate_unary(self, op: str, operand: Node) -> bool | None:
        if op == "!":
            return _negate(self._evaluate_test(operand))
        value = self._expand_operand(operand)
        if value is None:
            return None
        if op == "-z":
            return not value
        if op == "-n":
            return bool(value)
        return None

    def _evaluate_logical(self, op: str, left: Node, right: Node) -> bool | None:
        """Evaluate AND or OR in three-valued logic."""
        results = {self._evaluate_test(left), self._evaluate_test(right)}
        deciding_value = op in ("||", "-o")
        if deciding_value in results:
            return deciding_value
        if None in results:
            return None
        return not deciding_value

    def _evaluate_comparison(self, op: str, left_node: Node, right_node: Node) -> bool | None:
        left = self._expand_operand(left_node)
        right = self._expand_operand(right_node)
        if left is None or right is None:
            return None
        if op in _INTEGER_COMPARISONS and left.isdigit() and right.isdigit():
            return _INTEGER_COMPARISONS[op](int(left), int(right))
        if op in ("=", "=="):
            return fnmatchcase(left, right)
        if op == "!=":
            return not fnmatchcase(left, right)
        return None

    def _expand_operand(self, node: Node) -> str | None:
        """Expand an operand of a test, in which unset variables are empty. Returns None if its value is unknown."""
        text = re.sub(rf"{UNKNOWN}\$\{{?\w+\}}?", "", self._expand_text(node))
        return None if UNKNOWN in text else text

    # --- word expansion ---

    def _expand_words(self, node: Node) -> list[str]:
        """Expand one word of the script, with word splitting, into zero or more words."""
        return [word.replace(_QUOTED, "") for word in self._expand(node).split(_BREAK) if word]

    def _expand_all(self, nodes: Sequence[Node]) -> list[str]:
        return [word for node in nodes for word in self._expand_words(node)]

    def _expand_text(self, node: Node) -> str:
        """Expand one word of the script without word splitting."""
        return self._expand(node, quoted=True).replace(_BREAK, " ").replace(_QUOTED, "")

    def _expand(self, node: Node, quoted: bool = False) -> str:
        """Expand a node to text that still contains the markers for word splitting."""
        text = _get_text(node)
        if node.type == "raw_string":
            return _QUOTED + text[1:-1]
        if node.type == "ansi_c_string":
            return _QUOTED + text[2:-1].replace("\\n", "\n").replace("\\t", "\t").replace("\\'", "'")
        if node.type == "string":
            inner = re.sub(r'\\([$`"\\]|\n)', lambda match: match[1].strip("\n"), self._interpolate(node, 1, 1))
            is_array = _BREAK in inner or re.fullmatch(r'"\$(@|\{\w+\[@\]\})"', text)
            return inner if is_array else _QUOTED + inner
        if node.type in ("array", "concatenation", "command_name"):
            parts = [self._expand(child, quoted) for child in node.named_children if child.type != "comment"]
            separator = _BREAK if node.type == "array" else ""
            return separator.join(parts)
        if node.type in ("simple_expansion", "expansion", "command_substitution", "arithmetic_expansion"):
            value = getattr(self, f"_of_{node.type}")(node)
            if not quoted:
                return _BREAK.join(re.sub(r"[ \t\n]+", _BREAK, word) for word in _as_list(value))
            if isinstance(value, str):
                return value
            return _BREAK.join(_QUOTED + word for word in value)
        return re.sub(r"\\(\n|.)", lambda match: match[1].strip("\n"), text)

    def _interpolate(self, node: Node, skip_start: int, skip_end: int) -> str:
        """Return a node's text with its expansions substituted, without the given number of bytes at each end."""
        source = node.text or b""
        position = skip_start
        parts = []
        for child in _iter_expansions(node):
            text = _get_text(child)
            parts.append(source[position : child.start_byte - node.start_byte].decode())
            parts.append(text[: len(text) - len(text.lstrip())])  # the parser includes leading space in the expansion
            parts.append(self._expand(child, quoted=True))
            position = child.end_byte - node.start_byte
        parts.append(source[position : len(source) - skip_end].decode())
        return "".join(parts)

    def _of_simple_expansion(self, node: Node) -> str | list[str]:
        return self._variables.get(_get_text(node.named_children[0]), _mark_unknown(_get_text(node)))

    def _of_expansion(self, node: Node) -> str | list[str]:
        """Expand `${name}`, `${#name}` or `${name<operator><operands>}`."""
        children = node.children
        name_types = ("variable_name", "special_variable_name", "subscript")
        position = next(index for index, child in enumerate(children) if child.type in name_types)
        name = _get_text(children[position])
        op = next((child.type for child in children[position + 1 :] if not child.is_named), "}")
        operands = [self._expand_text(child) for child in children[position + 1 :] if child.is_named]
        value = self._look_up_variable(name)
        if children[position - 1].type == "#":
            return str(len(value or ""))
        if op.strip(":") in ("-", "=", "+", "?") and op != ":":
            value = self._apply_default(name, value, op, "".join(operands))
        elif value is not None and op != "}":
            value = _edit_string(_as_scalar(value), op, operands)
        return _mark_unknown(_get_text(node)) if value is None else value

    def _look_up_variable(self, name: str) -> str | list[str] | None:
        """Return the value of a variable, which may have a subscript, or None if it is unset."""
        value = self._variables.get(name, self._variables.get(re.sub(r"\[[@*\d]+\]$", "", name)))
        subscript = re.search(r"\[(\d+)\]$", name)
        if subscript and isinstance(value, list):
            value = _as_scalar(value[int(subscript[1]) :])
        if value is not None and not name.endswith(("[@]", "[*]")) and name not in "@*":
            value = _as_scalar(value)
        return value

    def _apply_default(self, name: str, value: str | list[str] | None, op: str, word: str) -> str | list[str] | None:
        """Apply `${name:-word}`, `:=`, `:+` or `:?`. With the colon, an empty value counts as unset."""
        is_set = value is not None and not (op[0] == ":" and value in ("", []))
        if op[-1] == "+":
            return word if is_set else ""
        if is_set or op[-1] == "?":
            return value
        if op[-1] == "=":
            self._variables[name] = word
        return word

    def _of_command_substitution(self, node: Node) -> str:
        outer_output = self._printed
        self._printed = []
        command_count = len(self.commands)
        status = self._run_all(node.named_children)
        output = self._printed
        self._printed = outer_output
        del self.commands[command_count:]
        if output and status is not None:
            return "\n".join(output)
        return _mark_unknown(_get_text(node))

    def _of_arithmetic_expansion(self, node: Node) -> str:
        expression = self._interpolate(node, 3, 2).replace(_QUOTED, "")
        number = evaluate_arithmetic(expression, lambda name: _as_scalar(self._variables.get(name, "")))
        if number is None:
            return _mark_unknown(_get_text(node))
        return str(number)


def _simulate_expr(words: Sequence[str]) -> str:
    number = evaluate_arithmetic(" ".join(words), lambda name: "")
    if number is None:
        return _mark_unknown(" ".join(["expr", *words]))
    return str(number)


_SIMULATED_COMMANDS: dict[str, Callable[[Sequence[str]], str]] = {
    "echo": lambda words: " ".join(word for word in words if word not in ("-n", "-e")),
    "printf": lambda words: _mark_unknown(" ".join(["printf", *words])),
    "pwd": lambda words: ".",
    "expr": _simulate_expr,
    "basename": lambda words: Path(words[0]).name.removesuffix("".join(words[1:])) if words else "",
    "dirname": lambda words: str(Path(words[0]).parent) if words else "",
}
"""Commands whose output is simulated from their arguments."""


@cache
def _get_parser() -> Parser:
    import tree_sitter_bash

    return Parser(Language(tree_sitter_bash.language()))


def _mark_unknown(text: str) -> str:
    """Mark code as a run-time value. Its spaces become non-breaking, so that it stays one word."""
    return UNKNOWN + re.sub(r"\s+", "\u00a0", text.strip())


def _negate(status: bool | None) -> bool | None:
    return None if status is None else not status


def _get_text(node: Node) -> str:
    return (node.text or b"").decode()


def _as_scalar(value: str | list[str]) -> str:
    """Return a variable's scalar value, which for an array is its first element."""
    if isinstance(value, str):
        return value
    return next(iter(value), "")


def _as_list(value: str | list[str]) -> list[str]:
    return [value] if isinstance(value, str) else value


def _children_of_type(node: Node, node_type: str) -> Iterator[Node]:
    return (child for child in node.named_children if child.type == node_type)


def _iter_descendants(node: Node) -> Iterator[Node]:
    for child in node.named_children:
        yield child
        yield from _iter_descendants(child)


def _iter_expansions(node: Node) -> Iterator[Node]:
    for child in node.named_children:
        if child.type.endswith(("expansion", "substitution")):
            yield child
        else:
            yield from _iter_expansions(child)


def _edit_string(value: str, op: str, operands: list[str]) -> str | None:
    """Apply a trimming or replacement operator of `${...}`. Returns None for any other operator."""
    if op in ("#", "##", "%", "%%") and operands:
        return _trim_pattern(value, op, operands[0])
    if op in ("/", "//") and operands:
        count = -1 if op == "//" else 1
        return value.replace(operands[0], "".join(operands[1:]), count)
    return None


def _trim_pattern(value: str, op: str, pattern: str) -> str:
    """Remove the shortest (`#`, `%`) or longest (`##`, `%%`) prefix or suffix that matches `pattern`."""
    cuts = range(len(value) + 1)
    if op[0] == "#":
        remainders = [value[cut:] for cut in cuts if fnmatchcase(value[:cut], pattern)]
    else:
        remainders = [value[:cut] for cut in reversed(cuts) if fnmatchcase(value[cut:], pattern)]
    if not remainders:
        return value
    return remainders[-1] if len(op) > 1 else remainders[0]


def evaluate_arithmetic(text: str, value_of: Callable[[str], str]) -> int | None:
    """Evaluate shell integer arithmetic, reading variables with `value_of`. Returns None if unsupported or unknown."""

    def evaluate(node: ast.AST) -> int:
        if isinstance(node, ast.BinOp) and type(node.op) in ARITHMETIC_OPERATORS:
            operation = ast.FloorDiv if isinstance(node.op, ast.Div) else type(node.op)
            return int(ARITHMETIC_OPERATORS[operation](evaluate(node.left), evaluate(node.right)))
        if isinstance(node, ast.Name):
            return int(value_of(node.id))
        return int(ast.literal_eval(node))

    try:
        return evaluate(ast.parse(text.strip().replace("$", ""), mode="eval").body)
    except (ArithmeticError, SyntaxError, TypeError, ValueError):
        return None
