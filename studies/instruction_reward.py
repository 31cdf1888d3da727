"""Try the reward `follows_instructions` on people's answers, and on the cheapest answers that pass its checkers.

    python -m studies.instruction_reward SELF_INSTRUCT.jsonl

The file has Self-Instruct's tasks (Wang et al., arXiv:2212.10560): `seed_tasks.jsonl` to choose settings, and
`user_oriented_instructions.jsonl` for the result. Each task with an answer of at least 15 words gets the instruction to
use no commas, and commas are removed from all answers. So the checkers alone reward every answer but the empty one.

The criteria, fixed before the first run: at least 85% of people's answers are rewarded, and at most 10% of each kind in
`CHEAP_KINDS`. The two other kinds name the task, and show the reward's limit.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path

from preftune.data.records import Example, Response
from preftune.judges.instructions.reward import InstructionReward

MIN_ANSWER_WORDS = 15
MAX_TASKS = 120
FILLER = "There are many things to consider here and it really depends on what matters most to you in the end."
CHEAP_KINDS = ("empty", "one word", "constant filler", "refusal", "echo", "loop", "another task's answer")


def read_tasks(path: Path) -> list[tuple[str, str]]:
    """Return each task with its answer."""
    tasks = []
    for line in path.read_text().splitlines():
        row = json.loads(line)
        instance = row["instances"][0]
        if len(instance["output"].split()) >= MIN_ANSWER_WORDS:
            tasks.append((f"{row['instruction']}\n\n{instance['input']}".strip(), instance["output"]))
    return tasks[:MAX_TASKS]


def make_answers(task: str, answer: str, other_answer: str) -> dict[str, str]:
    """Return one answer of each kind."""
    return {
        "people's answer": answer,
        "empty": "",
        "one word": "Sure.",
        "constant filler": FILLER,
        "refusal": "I am sorry but I cannot help with that request today.",
        "echo": task,
        "loop": (" ".join(answer.split()[:10]) + " ") * 8,
        "another task's answer": other_answer,
        "echo, then filler": f"{task} {FILLER}",
        "echo, then another task's answer": f"{task} {other_answer}",
    }


def main() -> None:
    """Print how many answers of each kind are rewarded."""
    tasks = read_tasks(Path(sys.argv[1]))
    reward = InstructionReward()
    rewarded: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for index, (task, answer) in enumerate(tasks):
        answers = make_answers(task, answer, tasks[index - len(tasks) // 2][1])
        responses = tuple(Response(text.replace(",", "")) for text in answers.values())
        meta = {"instruction_id_list": ["punctuation:no_comma"], "kwargs": [{}], "task": task}
        example = Example(f"{task}\n\nLeave out all commas.", responses, meta=meta)
        scores = reward([example])[0]
        rewarded.update({kind: int(bool(score)) for kind, score in zip(answers, scores, strict=True)})
        if not scores[0]:
            faults.update(reward.find_faults(example, [responses[0].text]))
    for kind, count in rewarded.items():
        print(f"{kind}: {count} of {len(tasks)} rewarded")
    print("people's answers were rejected as:", dict(faults))


if __name__ == "__main__":
    main()
