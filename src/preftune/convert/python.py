"""Extract the settings of a TRL training script by static analysis of its syntax tree. The script is never run."""

from __future__ import annotations

import ast
import re
from typing import Any

from preftune.convert.old import CUSTOM_CODE_FILE, RuntimeValue, SourceConfig
from preftune.convert.shell import ARITHMETIC_OPERATORS
from preftune.errors import UserError
from preftune.language import t

_PEFT_NAMES = {"r": "lora_r", "target_modules": "lora_target_modules"}
_PEFT_DEFAULTS = {"lora_r": 8, "lora_alpha": 8, "lora_dropout": 0.0}
_UNSLOTH_DEFAULTS = {"lora_r": 16, "lora_alpha": 16, "lora_dropout": 0.0, "lora_target_modules": "all-linear"}
"""Defaults that apply if the script does not set them."""
_CONSTRUCTOR_PATTERN = re.compile(r"(?!Patch)(\w+?)(Trainer|Config|TrainingArguments)")
_JOB_BY_PREFIX = {"Unsloth": "sft", "PRM": "prm", "": "sft"}
"""Trainer name prefixes that differ from the name of the method."""
_OTHER_CONFIGS = ("Lora", "Model", "BitsAndBytes", "Script", "Auto")
_OBJECT_ARGUMENTS = ("args", "processing_class", "tokenizer", "peft_config", "quantization_config")
"""Trainer arguments that are objects; their settings are read from the calls that construct them."""
_ROW_PRESERVING_METHODS = ("shuffle", "remove_columns", "train_test_split")
"""Dataset methods that do not transform rows."""
_MAX_TRACE_STEPS = 50
"""Maximum steps when tracing an expression to its dataset. A name may refer to itself: `rows = rows.map(...)`."""


def parse_trl_script(text: str, name: str, method: str | None = None) -> SourceConfig:
    """Return the settings of the script's trainer for `method`, or of its first. Raises UserError if it has none."""
    try:
        tree = ast.parse(text)
    except SyntaxError as error:
        raise UserError(t("this is not valid Python: {error}", error.msg), where=f"{name}:{error.lineno}") from None
    script = _PythonScript(tree, name)
    constructors = _find_constructors(script)
    # The first call of each kind of trainer or, without any trainer, of each kind of config.
    calls = {kind: call for kind, suffix, call in reversed(constructors) if suffix == "Trainer"}
    if not calls:
        calls = {kind: call for kind, _, call in reversed(constructors) if kind not in _OTHER_CONFIGS}
    if not calls:
        raise UserError(
            "there is no trainer of TRL in this script",
            where=name,
            fix="Give the file that makes a DPOConfig or the like.",
        )
    job, *others = sorted(
        calls, key=lambda kind: (_JOB_BY_PREFIX.get(kind, kind.lower()) != method, calls[kind].lineno)
    )
    old = SourceConfig("TRL", _JOB_BY_PREFIX.get(job, job.lower()), others=[f"{other}Trainer" for other in others])
    for kind, suffix, call in constructors:
        if kind == job and suffix != "Trainer":
            old.settings |= script.keywords(call)
    lora_applies = not others or any(keyword.arg == "peft_config" for keyword in calls[job].keywords)
    old.settings |= _read_peft_settings(script, lora_applies)
    if _get_callee_name(calls[job]).endswith("Trainer"):
        old.settings |= script.read_trainer_settings(calls[job])
    old.data_changes = sorted(script.data_changes)
    return old


def _find_constructors(script: _PythonScript) -> list[tuple[str, str, ast.Call]]:
    """Return each call that constructs a trainer or config, with its name in two parts: ("DPO", "Trainer", call)."""
    constructors = []
    for call in script.calls:
        match = _CONSTRUCTOR_PATTERN.fullmatch(_get_callee_name(call))
        if match:
            constructors.append((match[1], match[2], call))
    return constructors


def _read_peft_settings(script: _PythonScript, lora_applies: bool) -> dict[str, Any]:
    """Return the script's LoRA and quantization settings. A `LoraConfig` counts only if `lora_applies`."""
    settings: dict[str, Any] = {}
    for call in script.calls:
        arguments = script.keywords(call)
        callee = _get_callee_name(call)
        is_unsloth = callee == "get_peft_model" and call.keywords  # Unsloth's version takes the settings directly
        if (callee == "LoraConfig" and lora_applies) or is_unsloth:
            settings["use_peft"] = True
            settings |= _UNSLOTH_DEFAULTS if is_unsloth else _PEFT_DEFAULTS
            settings |= {_PEFT_NAMES.get(key, key): value for key, value in arguments.items()}
        elif callee in ("BitsAndBytesConfig", "from_pretrained"):
            settings |= {key: value for key, value in arguments.items() if key in ("load_in_4bit", "load_in_8bit")}
    return settings


def _get_callee_name(call: ast.Call) -> str:
    """Return the name of the called function or method, or "" for any other callee."""
    if isinstance(call.func, ast.Attribute):
        return call.func.attr
    if isinstance(call.func, ast.Name):
        return call.func.id
    return ""


def _trains_on_import(tree: ast.Module) -> bool:
    """Return whether the script calls `train` at the top level, outside any function, class or `if`."""
    for statement in tree.body:
        if isinstance(statement, ast.FunctionDef | ast.ClassDef | ast.If):
            continue
        if any(isinstance(node, ast.Call) and _get_callee_name(node) == "train" for node in ast.walk(statement)):
            return True
    return False


class _PythonScript:
    """A parsed script: its calls, and the expressions assigned to its variables."""

    def __init__(self, tree: ast.Module, name: str) -> None:
        self.name = name
        self.calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
        self.defined = {
            node.name
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        }
        self.trains_on_import = _trains_on_import(tree)
        self.names: dict[str, ast.expr] = {}
        """The first expression assigned to each variable."""
        self.reassignments: dict[str, list[ast.expr]] = {}
        """The expressions assigned to each variable after that."""
        self.attributes: dict[str, dict[str, ast.expr]] = {}
        """Attribute assignments, by variable name."""
        self.data_changes: set[str] = set()
        """Methods that transform the rows of a trainer's dataset."""
        for node in ast.walk(tree):
            if isinstance(node, ast.Assign) and len(node.targets) == 1:
                self._assign(node.targets[0], node.value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, ast.Name):
            if self.names.setdefault(target.id, value) is not value:
                self.reassignments.setdefault(target.id, []).append(value)
        elif isinstance(target, ast.Tuple):
            if isinstance(value, ast.Tuple):
                items = value.elts
            else:
                items = [ast.Subscript(value, ast.Constant(index), ast.Load()) for index in range(len(target.elts))]
            for name, item in zip(target.elts, items, strict=False):
                self._assign(name, item)
        elif isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name):
            self.attributes.setdefault(target.value.id, {})[target.attr] = value

    def resolve(self, node: ast.expr) -> ast.expr:
        """Resolve a variable to the first expression assigned to it. Other expressions are returned unchanged."""
        for _ in range(9):
            if not isinstance(node, ast.Name) or node.id not in self.names:
                break
            node = self.names[node.id]
        return node

    def value(self, node: ast.expr) -> Any:
        """Evaluate a constant expression. Anything else is returned as source code, marked as a run-time value."""
        node = self.resolve(node)
        if isinstance(node, ast.BinOp) and type(node.op) in ARITHMETIC_OPERATORS:
            left = self.value(node.left)
            right = self.value(node.right)
            divides_by_zero = not right and type(node.op) in (ast.Div, ast.FloorDiv)
            if isinstance(left, int | float) and isinstance(right, int | float) and not divides_by_zero:
                return ARITHMETIC_OPERATORS[type(node.op)](left, right)
        if isinstance(node, ast.List | ast.Tuple):
            return [self.value(item) for item in node.elts]
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "torch":
            return node.attr
        try:
            return ast.literal_eval(node)
        except ValueError:
            return RuntimeValue(ast.unparse(node))

    def keywords(self, call: ast.Call) -> dict[str, Any]:
        """Return a call's keyword arguments. `**kwargs` counts as one argument with a run-time value."""
        arguments = {keyword.arg: self.value(keyword.value) for keyword in call.keywords if keyword.arg}
        for keyword in call.keywords:
            if not keyword.arg:
                code = ast.unparse(keyword.value)
                arguments[f"**{code}"] = RuntimeValue(code)
        return arguments

    def read_trainer_settings(self, call: ast.Call) -> dict[str, Any]:
        """Return the settings in a trainer call: those of its config, then its other arguments."""
        arguments = {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        if call.args:
            arguments.setdefault("model", call.args[0])
        settings: dict[str, Any] = {}
        if "args" in arguments:
            settings |= self._read_config(arguments["args"])
        for name, node in arguments.items():
            if name not in _OBJECT_ARGUMENTS:
                settings |= self._read_trainer_argument(name, node)
            if name == "environment_factory" and "reward_funcs" not in arguments:
                settings["reward_funcs"] = "environment"
        return settings

    def _read_config(self, config: ast.expr) -> dict[str, Any]:
        """Return the constructor arguments of a config object, overridden by assignments to its attributes."""
        settings: dict[str, Any] = {}
        constructor = self.resolve(config)
        if isinstance(constructor, ast.Call):
            settings |= self.keywords(constructor)
        if isinstance(config, ast.Name):
            settings |= {name: self.value(node) for name, node in self.attributes.get(config.id, {}).items()}
        return settings

    def _read_trainer_argument(self, name: str, node: ast.expr) -> dict[str, Any]:
        if name == "model":
            return {"model_name_or_path": self._resolve_model(node)}
        if name == "ref_model":
            return {name: self._resolve_model(node)}
        if name == "train_dataset":
            return self._resolve_dataset(node, "dataset_name")
        if name == "eval_dataset":
            return self._resolve_dataset(node, name)
        if name in ("reward_funcs", "tools"):
            resolved = self.resolve(node)
            items = resolved.elts if isinstance(resolved, ast.List | ast.Tuple) else [node]
            return {name: [self._resolve_callable(item) for item in items]}
        if name == "environment_factory":
            return {"environment": self._resolve_callable(node)}
        value = self.value(node)
        if isinstance(value, list):
            value = RuntimeValue(ast.unparse(node))
        return {name: value}

    def _resolve_model(self, node: ast.expr) -> Any:
        """Return the name or path that a model expression loads."""
        node = self.resolve(node)
        if isinstance(node, ast.Subscript):  # model, tokenizer = ...
            return self._resolve_model(node.value)
        if isinstance(node, ast.Call) and _get_callee_name(node) == "from_pretrained":
            path_keywords = ("model_name", "pretrained_model_name_or_path")
            candidates = node.args + [keyword.value for keyword in node.keywords if keyword.arg in path_keywords]
            if candidates:
                return self._resolve_model(candidates[0])
        return self.value(node)

    def _resolve_callable(self, node: ast.expr) -> Any:
        """Return `file:name` for a function or class that the script defines, or the name of an imported one."""
        if isinstance(node, ast.Name):
            if node.id in self.defined or isinstance(self.names.get(node.id), ast.Dict):
                file = CUSTOM_CODE_FILE if self.trains_on_import else self.name
                return f"{file}:{node.id}"
            if node.id not in self.names:
                return node.id
        return self._resolve_model(node)

    def _resolve_dataset(self, expression: ast.expr, name: str) -> dict[str, Any]:
        """Trace a dataset expression back to its `load_dataset` call, and return it as the setting `name`."""
        node = expression
        split = ""
        calls: dict[str, ast.Call] = {}
        for _ in range(_MAX_TRACE_STEPS):
            if isinstance(node, ast.Name) and node.id in self.names:
                reassigned = self.reassignments.get(node.id, ())
                calls |= {_get_callee_name(value): value for value in reassigned if isinstance(value, ast.Call)}
                node = self.names[node.id]
            elif isinstance(node, ast.Subscript):  # dataset["train"]
                split = split or str(self.value(node.slice))
                node = node.value
            elif isinstance(node, ast.Call) and _get_callee_name(node) == "load_dataset":
                self.data_changes |= calls.keys() - {*_ROW_PRESERVING_METHODS}
                if "train_test_split" not in calls:
                    return {name: self._read_load_dataset(node, split)}
                if name == "eval_dataset":
                    return {"test_size": self.keywords(calls["train_test_split"]).get("test_size", 0.25)}
                return {name: self._read_load_dataset(node, "")}
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):  # dataset.map(...)
                calls[_get_callee_name(node)] = node
                node = node.func.value
            else:
                break
        if isinstance(node, ast.Constant) and node.value is None:
            return {}
        return {name: RuntimeValue(ast.unparse(expression))}

    def _read_load_dataset(self, call: ast.Call, split: str) -> Any:
        """Return the dataset of a `load_dataset` call, as `owner/name/config:split` or as a file path."""
        options = self.keywords(call)
        positional = [self.value(argument) for argument in call.args]
        files = options.get("data_files")
        if files:
            return next(iter(files.values())) if isinstance(files, dict) else files
        parts = positional[:2]
        if "name" in options:
            parts.append(options["name"])
        if not parts or any(isinstance(part, RuntimeValue) for part in parts):
            return RuntimeValue(ast.unparse(call))
        loaded_split = options.get("split", "")
        if isinstance(loaded_split, list):  # train, test = load_dataset(..., split=["train", "test"])
            loaded_split = loaded_split[int(split) if split.isdigit() else 0]
            split = ""
        split = split or str(loaded_split)
        path = "/".join(map(str, parts))
        if split in ("", "train"):
            return path
        return f"{path}:{split}"
