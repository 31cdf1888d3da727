"""DPO from scratch in plain PyTorch: a small language model learns a friendly tone in half a minute on a CPU.

    python examples/dpo_from_scratch.py

Read it from top to bottom. It has five parts: the data, the model, the packed batch, the losses and the training. The
packed batch is what makes Preftune fast: the prompt of a pair is computed once, and both answers attend to it.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from itertools import product

import torch
from torch import Tensor, nn
from torch.nn import functional as F

# --- 1. The data: a question, the answer that people preferred, and the other one -------------------------------------

THINGS = [
    "order",
    "parcel",
    "invoice",
    "coat",
    "jacket",
    "lamp",
    "chair",
    "table",
    "phone",
    "desk",
    "bed",
    "shelf",
    "clock",
    "mirror",
    "carpet",
    "kettle",
    "toaster",
    "fridge",
    "oven",
    "pan",
    "plate",
    "cup",
    "bowl",
    "knife",
    "fork",
    "spoon",
    "bag",
    "belt",
    "scarf",
    "hat",
    "shirt",
    "dress",
    "skirt",
    "sock",
    "shoe",
    "boot",
    "ring",
    "watch",
    "tent",
    "bike",
]
QUESTIONS = ["where is my {} ?", "can i return the {} ?", "i have lost my {} .", "my {} is broken ."]
FRIENDLY = ["we are sorry ! we will help you today .", "thank you for asking ! it is on its way ."]
STIFF = ["see our terms .", "that is not our concern ."]


@dataclass
class Pair:
    """One preference pair."""

    prompt: str
    chosen: str
    rejected: str


def make_pairs(seed: int = 0) -> list[Pair]:
    """Return every question with every combination of a friendly and a stiff answer, in random order."""
    pairs = [
        Pair(question.format(thing), friendly, stiff)
        for thing, question, friendly, stiff in product(THINGS, QUESTIONS, FRIENDLY, STIFF)
    ]
    random.Random(seed).shuffle(pairs)
    return pairs


class Words:
    """The tokenizer: each word is a token. `END` tells the model to stop."""

    END = 0

    def __init__(self, pairs: list[Pair]) -> None:
        texts = " ".join(f"{pair.prompt} {pair.chosen} {pair.rejected}" for pair in pairs)
        self.words = ["<end>", *sorted(set(texts.split()))]
        self.ids = {word: number for number, word in enumerate(self.words)}

    def encode(self, text: str) -> list[int]:
        return [self.ids[word] for word in text.split()]

    def decode(self, tokens: list[int]) -> str:
        return " ".join(self.words[token] for token in tokens if token != self.END)


# --- 2. The model: a small Transformer --------------------------------------------------------------------------------


class Block(nn.Module):
    """A Transformer block: self-attention, then a two-layer MLP."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.before_attention, self.before_layers = nn.LayerNorm(width), nn.LayerNorm(width)
        self.to_qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.layers = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: Tensor, may_see: Tensor) -> Tensor:
        """Transform `x` [tokens, width]. `may_see` [tokens, tokens] is True where a row may attend to a column."""
        query, key, value = (
            part.unflatten(-1, (self.heads, -1)).transpose(0, 1)
            for part in self.to_qkv(self.before_attention(x)).chunk(3, -1)
        )
        seen = F.scaled_dot_product_attention(query, key, value, attn_mask=may_see)
        x = x + self.out(seen.transpose(0, 1).flatten(1))
        return x + self.layers(self.before_layers(x))


class LanguageModel(nn.Module):
    """A causal language model that returns next-token logits."""

    def __init__(self, vocabulary: int, width: int = 64, depth: int = 2, heads: int = 4, longest: int = 64) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(vocabulary, width), nn.Embedding(longest, width)
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(depth))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, vocabulary)

    def forward(self, tokens: Tensor, places: Tensor, may_see: Tensor) -> Tensor:
        x = self.words(tokens) + self.places(places)
        for block in self.blocks:
            x = block(x, may_see)
        return self.head(self.norm(x))


# --- 3. The packed batch ----------------------------------------------------------------------------------------------
#
# One row holds all pairs of a step, without padding:
#
#     prompt 1 | chosen 1 | rejected 1 | prompt 2 | chosen 2 | rejected 2 | ...
#
# Three things make this the same as computing each conversation alone:
#   - a token sees only its own prompt and its own answer (`may_see`),
#   - both answers begin at the position after the prompt (`places`),
#   - the first word of both answers is predicted by the last word of the prompt (`predicted_by`).


@dataclass
class Batch:
    """A packed batch. Tensors above the line have one entry per token, and those below it one per answer token."""

    tokens: Tensor
    places: Tensor
    may_see: Tensor
    # ---
    answer_tokens: Tensor
    predicted_by: Tensor
    """The position in the row of the token that predicts it."""
    answer: Tensor
    """The index of its answer: 0 and 1 are the first pair's chosen and rejected answers, 2 and 3 the second's."""


def pack(pairs: list[Pair], words: Words) -> Batch:
    """Pack the pairs into one row."""
    tokens, places, record, part = list[int](), list[int](), list[int](), list[int]()
    answer_tokens, predicted_by, answer = list[int](), list[int](), list[int]()
    for number, pair in enumerate(pairs):
        prompt = words.encode(pair.prompt)
        tokens += prompt
        places += range(len(prompt))
        record += [number] * len(prompt)
        part += [0] * len(prompt)
        last_of_prompt = len(tokens) - 1
        for which, text in enumerate((pair.chosen, pair.rejected), start=1):
            response = [*words.encode(text), words.END]
            begin = len(tokens)
            tokens += response
            places += range(len(prompt), len(prompt) + len(response))
            record += [number] * len(response)
            part += [which] * len(response)
            answer_tokens += response
            predicted_by += [last_of_prompt, *range(begin, begin + len(response) - 1)]
            answer += [2 * number + which - 1] * len(response)
    of_record, of_part = torch.tensor(record), torch.tensor(part)
    earlier = torch.ones(len(tokens), len(tokens), dtype=torch.bool).tril()
    same_record = of_record[:, None] == of_record[None]
    prompt_or_own = (of_part[None] == 0) | (of_part[:, None] == of_part[None])
    return Batch(
        torch.tensor(tokens),
        torch.tensor(places),
        earlier & same_record & prompt_or_own,
        torch.tensor(answer_tokens),
        torch.tensor(predicted_by),
        torch.tensor(answer),
    )


def logprobs(model: LanguageModel, batch: Batch) -> tuple[Tensor, Tensor]:
    """Return the log-probability of each chosen and each rejected answer, summed over its tokens."""
    scores = model(batch.tokens, batch.places, batch.may_see)[batch.predicted_by]
    of_token = scores.log_softmax(-1).gather(-1, batch.answer_tokens[:, None])[:, 0]
    of_answer = torch.zeros(int(batch.answer.max()) + 1).index_add(0, batch.answer, of_token)
    return of_answer[0::2], of_answer[1::2]


# --- 4. The losses ----------------------------------------------------------------------------------------------------


def sft_loss(model: LanguageModel, batch: Batch) -> Tensor:
    """Make both answers likely: the model learns to write, in either tone."""
    chosen, rejected = logprobs(model, batch)
    return -(chosen + rejected).sum() / len(batch.answer)


def dpo_loss(chosen: Tensor, rejected: Tensor, chosen_before: Tensor, rejected_before: Tensor, beta: float) -> Tensor:
    """Compute the direct preference optimisation loss (arXiv:2305.18290).

    The chosen answer's log-probability should rise more, relative to the reference, than the rejected one's. Before the
    first step both changes are 0, so the loss starts at ln 2 = 0.693. `beta` controls how far the model may move from
    the reference.
    """
    margin = (chosen - chosen_before) - (rejected - rejected_before)
    return -F.logsigmoid(beta * margin).mean()


# --- 5. The training --------------------------------------------------------------------------------------------------


def learn(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    """Take one optimizer step on the loss."""
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def steps(pairs: list[Pair], size: int, count: int) -> list[list[Pair]]:
    """Return `count` batches of `size` pairs, cycling through the data."""
    return [[pairs[(n * size + k) % len(pairs)] for k in range(size)] for n in range(count)]


@torch.no_grad()
def reply(model: LanguageModel, words: Words, prompt: str, seed: int) -> str:
    """Sample a reply, one token at a time."""
    chance, tokens = torch.Generator().manual_seed(seed), words.encode(prompt)
    begin = len(tokens)
    while len(tokens) < begin + 20 and (len(tokens) == begin or tokens[-1] != words.END):
        row, count = torch.tensor(tokens), len(tokens)
        scores = model(row, torch.arange(count), torch.ones(count, count, dtype=torch.bool).tril())[-1]
        tokens.append(int(torch.multinomial(scores.softmax(-1), 1, generator=chance)))
    return words.decode(tokens[begin:])


def friendly(model: LanguageModel, words: Words, prompts: list[str]) -> float:
    """Return the share of answers that begin as a friendly one does."""
    openings = {text.split()[0] for text in FRIENDLY}
    answers = [reply(model, words, prompt, seed) for seed, prompt in enumerate(prompts)]
    return sum(answer.split()[:1] != [] and answer.split()[0] in openings for answer in answers) / len(answers)


def main(sft_steps: int = 100, dpo_steps: int = 40) -> tuple[float, float]:
    """Train, and return the share of friendly answers before and after DPO."""
    torch.manual_seed(0)
    torch.set_num_threads(1)  # a model this small is faster on one core
    pairs = make_pairs()
    words = Words(pairs)
    held_out = sorted({pair.prompt for pair in pairs})[::5]  # never trained on
    learned = [pair for pair in pairs if pair.prompt not in held_out]
    model = LanguageModel(len(words.words))

    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    for number, part in enumerate(steps(learned, 16, sft_steps)):
        loss = sft_loss(model, pack(part, words))
        learn(optimizer, loss)
        if number % 50 == 0:
            print(f"SFT, step {number}: loss {loss.item():.3f}")
    before = friendly(model, words, held_out)

    # The reference is the model as it is now. It does not change, so its answers can be computed before the training.
    batches = [pack(part, words) for part in steps(learned, 16, dpo_steps)]
    with torch.no_grad():
        reference = [logprobs(model, batch) for batch in batches]
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    for number, (batch, known) in enumerate(zip(batches, reference, strict=True)):
        loss = dpo_loss(*logprobs(model, batch), *known, beta=0.1)
        learn(optimizer, loss)
        if number % 10 == 0:
            print(f"DPO, step {number}: loss {loss.item():.3f}")
    after = friendly(model, words, held_out)

    print(f"Friendly answers: {before:.0%} before DPO, {after:.0%} after.")
    for prompt in held_out[:3]:
        print(f"  {prompt}  ->  {reply(model, words, prompt, 1)}")
    return before, after


if __name__ == "__main__":
    main()
