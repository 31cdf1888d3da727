"""Studies of the groundedness judge. The success criteria were committed before the runs: do not edit them.

A language model wrote `questions.jsonl` from the headings and column names of three fictional companies' documents
(`studies/companies`), without seeing their text. Some questions therefore have no answer.
"""

JUDGE_CRITERIA = (
    "on the held-out mtRAG conversations, at least 90% of the faithful answers are kept",
    "on the held-out mtRAG conversations, at most 25% of the unfaithful answers are kept",
    "at least 90% of 60 negations and swapped values are caught",
)
"""Faithful: every annotator gave 4 of 4. Unfaithful: a median of 2 or less. Conversations are sorted by their first
question; thresholds are chosen on those at even positions, and the others are held out."""

END_TO_END_CRITERIA = (
    "SmolLM2-1.7B answers at least 75% of the answerable questions correctly",
    "at most 5% of the replies that SmolLM2-1.7B sends contain a false or unsupported statement",
)
"""SmolLM2-360M is reported against the same figures. The baseline is the same model's first answer, unchecked."""

TRAINING_CRITERIA = (
    "after training on the reward, SmolLM2-135M hallucinates on fewer questions about other companies' documents",
    "and it answers no fewer of them correctly",
)
"""Training uses `sample:coffee` only. Both concern unchecked greedy answers to `questions.jsonl`, graded against the
documents and not by the judge. The first needs a paired 95% interval below zero; the second compares counts."""

CUSTOMER_CRITERIA = (
    "after the change, SmolLM2-1.7B answers at least 75% of the 40 answerable questions correctly",
    "after the change, at most 5% of the 60 replies that it sends contain a false or unsupported statement",
    "the user-turn layout holds if, with the same checks, it sends no fewer correct replies than the system-turn "
    "layout and no more false ones, and is better in at least one of the two",
    "the relevance check holds if, in the layout that is adopted, it stops at least as many false or unhelpful replies "
    "as correct ones",
)
"""`customer_questions.jsonl` has slang and typos. A language model wrote it with the documents in view, before the
relevance check was designed, and nothing is tuned on it. Before: the system-turn layout, the groundedness check and two
resamples. After: the user-turn layout, both checks and no resample. First answers are greedy, with up to 40 tokens."""
