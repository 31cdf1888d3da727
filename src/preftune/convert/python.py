"""Read a script that uses TRL's trainers from its syntax tree. The script is never run."""

from __future__ import annotations

import ast
import re
from typing import Any

from preftune.convert.old import OWN_FILE, Computed, Old
from preftune.convert.shell import SUMS
from preftune.errors import UserError
from preftune.language import t

_PEFT = {"r": "lora_r", "target_modules": "lora_target_modules"}
_OF_PEFT = {"lora_r": 8, "lora_alpha": 8, "lora_dropout": 0.0}
_OF_UNSLOTH = {"lora_r": 16, "lora_alpha": 16, "lora_dropout": 0.0, "lora_target_modules": "all-linear"}
"""What these do where a script says nothing."""
_MADE = re.compile(r"(?!Patch)(\w+?)(Trainer|Config|TrainingArguments)")
_JOBS = {"Unsloth": "sft", "PRM": "prm", "": "sft"}
"""Kinds of trainers whose name is not that of the training."""
_OTHER_CONFIGS = ("Lora", "Model", "BitsAndBytes", "Script", "Auto")
_IN_ITS_OWN_CALL = ("args", "processing_class", "tokenizer", "peft_config", "quantization_config")
"""Arguments of a trainer that are objects; their settings are read where these are made."""
_SAME_ROWS = ("shuffle", "remove_columns", "train_test_split")
"""Methods of a data set that change no row."""
_FARTHEST = 50
"""Steps from an expression back to its data set. A name may stand for itself: `rows = rows.map(...)`."""


def old_of(text: str, name: str, method: str | None = None) -> Old:
    """The settings that the script gives to its config and its trainer: that of `method`, or the first. Raises UserError without one."""
    try:
        tree = ast.parse(text)
    except SyntaxError as error:
        raise UserError(t("this is not valid Python: {error}", error.msg), where=f"{name}:{error.lineno}") from None
    script = _Script(tree, name)
    made = [(match[1], match[2], call) for call in script.calls if (match := _MADE.fullmatch(_called(call)))]
    kinds = {kind: call for kind, what, call in reversed(made) if what == "Trainer"}
    kinds = kinds or {kind: call for kind, what, call in reversed(made) if kind not in _OTHER_CONFIGS}
    if not kinds:
        raise UserError(
            "there is no trainer of TRL in this script",
            where=name,
            fix="Give the file that makes a DPOConfig or the like.",
        )
    job, *others = sorted(kinds, key=lambda kind: (_JOBS.get(kind, kind.lower()) != method, kinds[kind].lineno))
    old = Old("TRL", _JOBS.get(job, job.lower()), others=[f"{other}Trainer" for other in others])
    adapts = not others or any(word.arg == "peft_config" for word in kinds[job].keywords)
    for kind, what, call in made:
        if kind == job and what != "Trainer":
            old.settings |= script.keywords(call)
    for call in script.calls:
        given = script.keywords(call)
        unsloth = _called(call) == "get_peft_model" and call.keywords  # it takes the settings itself
        if (_called(call) == "LoraConfig" and adapts) or unsloth:
            own = _OF_UNSLOTH if unsloth else _OF_PEFT
            old.settings |= {"use_peft": True} | own | {_PEFT.get(key, key): value for key, value in given.items()}
        elif _called(call) in ("BitsAndBytesConfig", "from_pretrained"):
            old.settings |= {key: value for key, value in given.items() if key in ("load_in_4bit", "load_in_8bit")}
    old.settings |= script.trainer(kinds[job]) if _called(kinds[job]).endswith("Trainer") else {}
    old.data_changes = sorted(script.data_changes)
    return old


def _called(call: ast.Call) -> str:
    return (
        call.func.attr
        if isinstance(call.func, ast.Attribute)
        else call.func.id
        if isinstance(call.func, ast.Name)
        else ""
    )


class _Script:
    """A script's calls, and what its names stand for."""

    def __init__(self, tree: ast.Module, name: str) -> None:
        self.name = name
        self.calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
        self.defined = {
            node.name
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        }
        run = [
            node
            for part in tree.body
            if not isinstance(part, ast.FunctionDef | ast.ClassDef | ast.If)
            for node in ast.walk(part)
        ]
        self.trains_on_import = any(isinstance(node, ast.Call) and _called(node) == "train" for node in run)
        self.names: dict[str, ast.expr] = {}
        self.later: dict[str, list[ast.expr]] = {}
        """What a name was set to after that."""
        self.attributes: dict[str, dict[str, ast.expr]] = {}
        """By the name of an object: what the script set in it."""
        self.data_changes: set[str] = set()
        """Methods that change the rows of a trainer's data."""
        for node in ast.walk(tree):
            if isinstance(node, ast.Assign) and len(node.targets) == 1:
                self._assign(node.targets[0], node.value)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, ast.Name):
            if self.names.setdefault(target.id, value) is not value:
                self.later.setdefault(target.id, []).append(value)
        elif isinstance(target, ast.Tuple):
            parts = [ast.Subscript(value, ast.Constant(n), ast.Load()) for n in range(len(target.elts))]
            for name, part in zip(target.elts, value.elts if isinstance(value, ast.Tuple) else parts, strict=False):
                self._assign(name, part)
        elif isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name):
            self.attributes.setdefault(target.value.id, {})[target.attr] = value

    def meaning(self, node: ast.expr) -> ast.expr:
        """What a name was first set to; anything else as it is."""
        for _ in range(9):
            if not isinstance(node, ast.Name) or node.id not in self.names:
                break
            node = self.names[node.id]
        return node

    def value(self, node: ast.expr) -> Any:
        """The plain value of an expression, or its code."""
        node = self.meaning(node)
        if isinstance(node, ast.BinOp) and type(node.op) in SUMS:
            left, right = self.value(node.left), self.value(node.right)
            if (
                isinstance(left, int | float)
                and isinstance(right, int | float)
                and (right or type(node.op) not in (ast.Div, ast.FloorDiv))
            ):
                return SUMS[type(node.op)](left, right)
        if isinstance(node, ast.List | ast.Tuple):
            return [self.value(item) for item in node.elts]
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "torch":
            return node.attr
        try:
            return ast.literal_eval(node)
        except ValueError:
            return Computed(ast.unparse(node))

    def keywords(self, call: ast.Call) -> dict[str, Any]:
        """The arguments by name; `**more` is one whose value only the script knows."""
        named = {word.arg: self.value(word.value) for word in call.keywords if word.arg}
        return named | {
            f"**{code}": Computed(code) for code in (ast.unparse(word.value) for word in call.keywords if not word.arg)
        }

    def trainer(self, call: ast.Call) -> dict[str, Any]:
        """What a trainer gets beside its config, and what the script changes in that."""
        given = {word.arg: word.value for word in call.keywords if word.arg}
        if call.args:
            given.setdefault("model", call.args[0])
        settings: dict[str, Any] = {}
        if (config := given.get("args")) is not None:
            made, changed = (
                self.meaning(config),
                self.attributes.get(config.id, {}) if isinstance(config, ast.Name) else {},
            )
            settings |= self.keywords(made) if isinstance(made, ast.Call) else {}
            settings |= {name: self.value(node) for name, node in changed.items()}
        for name, node in given.items():
            if name in _IN_ITS_OWN_CALL:
                continue
            if name in ("model", "ref_model"):
                settings["model_name_or_path" if name == "model" else name] = self._model(node)
            elif name in ("train_dataset", "eval_dataset"):
                settings |= self._data(node, "dataset_name" if name == "train_dataset" else name)
            elif name in ("reward_funcs", "tools"):
                several = self.meaning(node)
                settings[name] = [
                    self._own(item) for item in (several.elts if isinstance(several, ast.List | ast.Tuple) else [node])
                ]
            elif name == "environment_factory":
                settings["environment"] = self._own(node)
                if "reward_funcs" not in given:
                    settings["reward_funcs"] = "environment"
            else:
                value = self.value(node)
                settings[name] = Computed(ast.unparse(node)) if isinstance(value, list) else value
        return settings

    def _model(self, node: ast.expr) -> Any:
        node = self.meaning(node)
        if isinstance(node, ast.Subscript):  # model, tokenizer = ...
            return self._model(node.value)
        if isinstance(node, ast.Call) and _called(node) == "from_pretrained":
            named = [
                word.value for word in node.keywords if word.arg in ("model_name", "pretrained_model_name_or_path")
            ]
            return self._model([*node.args, *named][0]) if node.args or named else self.value(node)
        return self.value(node)

    def _own(self, node: ast.expr) -> Any:
        """The word for a function or class of the script, or for what it imports."""
        if isinstance(node, ast.Name) and (node.id in self.defined or isinstance(self.names.get(node.id), ast.Dict)):
            return f"{OWN_FILE if self.trains_on_import else self.name}:{node.id}"
        return node.id if isinstance(node, ast.Name) and node.id not in self.names else self._model(node)

    def _data(self, node: ast.expr, name: str) -> dict[str, Any]:
        """The data set of a trainer's argument `name`, from the call of `load_dataset` that the expression begins with."""
        written, split, calls = node, "", dict[str, ast.Call]()
        for _ in range(_FARTHEST):
            if isinstance(node, ast.Name) and node.id in self.names:
                calls |= {_called(one): one for one in self.later.get(node.id, ()) if isinstance(one, ast.Call)}
                node = self.names[node.id]
            elif isinstance(node, ast.Subscript):  # dataset["train"]
                split, node = split or str(self.value(node.slice)), node.value
            elif isinstance(node, ast.Call) and _called(node) == "load_dataset":
                self.data_changes |= calls.keys() - {*_SAME_ROWS}
                if name == "eval_dataset" and (halves := calls.get("train_test_split")):
                    return {"test_size": self.keywords(halves).get("test_size", 0.25)}
                return {name: self._loaded(node, "" if "train_test_split" in calls else split)}
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):  # dataset.map(...)
                calls[_called(node)], node = node, node.func.value
            else:
                break
        return {} if isinstance(node, ast.Constant) and node.value is None else {name: Computed(ast.unparse(written))}

    def _loaded(self, call: ast.Call, split: str) -> Any:
        """`owner/name/config:split` or a file."""
        options, words = self.keywords(call), [self.value(word) for word in call.args]
        if files := options.get("data_files"):
            return next(iter(files.values())) if isinstance(files, dict) else files
        path = [*words[:2], *([options["name"]] if "name" in options else [])]
        if not path or any(isinstance(word, Computed) for word in path):
            return Computed(ast.unparse(call))
        loaded = options.get("split", "")
        if isinstance(loaded, list):  # train, test = load_dataset(..., split=["train", "test"])
            loaded, split = loaded[int(split) if split.isdigit() else 0], ""
        split = split or str(loaded)
        return "/".join(map(str, path)) + (f":{split}" if split not in ("", "train") else "")
