"""Scripts are read as bash runs them: each script is run by bash too, without any program, and the commands must be the same."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from preftune.convert.shell import ShellScript, get_unresolved_code
from preftune.errors import UserError

SCRIPTS = {
    "quotes": """train --name "a b"'c d' --empty '' --path $HOME/x --text \\$5 --json '{"a": 1}' $'two\\nlines'""",
    "values that are given only if none is set": """
LR=2e-6; EMPTY=
: ${BETA:=0.2}
train ${LR:-1e-6} ${EPOCHS:-3} "${EMPTY:-none}" "${EMPTY-none}" $BETA ${LR:+set} ${NONE:+set} ${MODEL:-"acme/$BETA"}
""",
    "settings in a variable": """
ARGS="--a 1 \\
  --b 2"
ARGS="$ARGS --c 3"
ARGS+=" --d 4"
train $ARGS "$ARGS"
""",
    "arrays": """
ARGS=(--a 1 "b c" '' # no word
  --d)
ARGS+=(--e "$HOME")
NONE=()
train "${ARGS[@]}" "${NONE[@]}" ${#ARGS[@]} "x${ARGS[1]}" ${ARGS[@]}
""",
    "sums": """n=3; train $((n * ${m:-2} + 16 / 5)) $(( (n + 1) * 4 )) $((n % 2))""",
    "parts of names": """m=/models/acme/small.gguf; train ${m##*/} ${m%.*} ${m#/} ${m/acme/other} "${m%%/*}" ${#m}""",
    "whole names as a beginning and an end": """m=abc; train "${m#*}" "${m##*}" "${m%*}" "${m%%*}" "${m#abc}" "${m%abc}" """,
    "conditions": """
A=gpu
if [ "$A" = gpu ] && [[ -z "$B" ]]; then n=1; else n=2; fi
if [ $n -gt 1 ]; then x=a; elif [ "$A" != gpu ] || [ -n "$A" ]; then x=b; else x=c; fi
[ "$x" = b ] && y=1 || y=2
case "$A" in cpu) z=1 ;; g*|x) z=2 ;; *) z=3 ;; esac
if [[ $A == c* ]]; then z=9; fi
train $n $x $y $z
""",
    "loops and functions": """
run() { local name=$1; shift; train "$name" --n $#; }
for lr in 1e-5 1e-6; do for m in a b; do train $lr $m; done; done
run one
if false; then train never; fi
""",
    "here documents": """
read -r -d '' ARGS <<EOF
--a $HOME \\
--b 2
EOF
train $ARGS
""",
    "variables of one command": """A=1; A=2 B=3 train $A; train "[${B:-}]" """,
    "commands in text": """eval "train --a 'b c'"; X='train $HOME'; eval $X; $X""",
}
RECORD = 'train() { printf "%s\\0" "$@" $\'\\n\'; }\n'


@pytest.mark.skipif(shutil.which("bash") is None, reason="there is no bash")
@pytest.mark.parametrize("name", SCRIPTS)
def test_words_are_those_of_bash(name: str, tmp_path: Path) -> None:
    text = SCRIPTS[name]
    command = [str(shutil.which("bash")), "--norc", "-c", RECORD + text]
    run = subprocess.run(
        command, env={"PATH": "/nowhere", "HOME": "~"}, cwd=tmp_path, capture_output=True, text=True, timeout=20
    )
    wanted = [part.split("\0") for part in run.stdout.split("\0\n\0")[:-1]]
    assert wanted, run.stderr
    assert [command.words[1:] for command in ShellScript(text, tmp_path).commands] == wanted


def test_what_only_a_run_can_know_is_marked() -> None:
    script = 'train --a $RATE --b "$(date +%s)" --c x$1 --d "$(try-it && echo yes || echo no)"'
    (command,) = ShellScript(script, Path()).commands
    assert [get_unresolved_code(word) for word in command.words] == [
        None,
        None,
        "$RATE",
        None,
        "$(date +%s)",
        None,
        "x$1",
        None,
        None,
    ]
    assert command.words[-1] == "no"


def test_a_script_without_end_is_refused() -> None:
    with pytest.raises(UserError, match="calls itself"):
        ShellScript("again() { train; again; }; again", Path())
