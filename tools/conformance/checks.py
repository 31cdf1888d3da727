"""Compare Preftune with plain transformers and peft on one model folder."""

from __future__ import annotations

import json
import tempfile
import traceback
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import peft
import torch
import transformers
from PIL import Image
from safetensors import safe_open
from torch import Tensor

from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_policy
from preftune.models.save import save_model
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams
from tools.conformance.build import ANSWER, QUESTION, READS_IMAGES, describe_error
from tools.conformance.configs import WINDOW

LOGPROB_TOLERANCE = 1e-3
"""Largest difference of a token's log-probability, in nats."""
GRADIENT_TOLERANCE = 5e-3
"""Largest difference of a tensor's gradient, relative to its norm."""


class MismatchError(Exception):
    """Preftune gave a wrong result without an error."""


class NoReferenceError(Exception):
    """Plain transformers or peft cannot do this either, so there is nothing to compare with."""


def _make_records() -> list[TokenizedRecord]:
    """Create a record that is longer than any attention window, and a short one with the same first tokens."""
    rng = np.random.default_rng(0)
    tokens = iter(rng.permutation(np.arange(10, 250)))  # equal tokens would tie in top-k attention
    shared = np.fromiter(tokens, np.int64, 3)
    records = []
    for prompt_length, response_lengths in ((WINDOW + 4, (6, 3)), (4, (5,))):
        prompt = np.concatenate([shared, np.fromiter(tokens, np.int64, prompt_length)])
        responses = tuple(np.fromiter(tokens, np.int64, length) for length in response_lengths)
        n = len(responses)
        records.append(TokenizedRecord("r", "", prompt, responses, (True,) * n, np.zeros(n), np.zeros((n, n))))
    return records


RECORDS = _make_records()


def check_model(folder: Path, *, images: bool) -> dict[str, Any]:
    """Run every check on a folder from `build_model`.

    Each check's result is "ok", or "refused", "wrong", "crashed" or "untested" with a colon and the reason.
    """
    checks: dict[str, str] = {}
    result: dict[str, Any] = {"checks": checks, "tracebacks": {}}
    with tempfile.TemporaryDirectory() as scratch:
        subject = _Subject(folder, Path(scratch))

        def run(name: str, check: Callable[[], None]) -> None:
            try:
                check()
                checks[name] = "ok"
            except UserError as error:
                checks[name] = f"refused: {error.what}"
                result["tracebacks"][name] = traceback.format_exc()
            except MismatchError as error:
                checks[name] = f"wrong: {error}"
            except NoReferenceError as error:
                checks[name] = f"untested: {error}"
            except Exception as error:
                checks[name] = f"crashed: {describe_error(error)}"
                result["tracebacks"][name] = traceback.format_exc()

        run("open", subject.open)
        if checks["open"] != "ok":
            return result
        result["packed"] = subject.policy.backbone.packed
        run("tokens", subject.check_tokens)
        run("training", subject.check_logprobs_and_gradients)
        run("sampling", subject.check_sampling)
        if images:
            run("images", subject.check_images)
            result["images_packed"] = subject.policy.backbone.packed
        run("saving", subject.check_saving)
        run("our adapter", subject.check_our_adapter)
        run("peft adapter", subject.check_peft_adapter)
    return result


def load_plain(folder: Path) -> Any:
    """Load a model with the transformers class that its config names."""
    class_name = json.loads((folder / "config.json").read_text())["architectures"][0]
    return getattr(transformers, class_name).from_pretrained(folder, dtype=torch.float32).eval()


def compute_row_logprobs(model: Any, inputs: dict[str, Tensor], start: int) -> Tensor:
    """Return the log-probabilities of one unpadded row's tokens from position `start` on, by the model's own logits."""
    ids = inputs["input_ids"][0]
    logits = model(**inputs, use_cache=False).logits[0, -len(ids) :][start - 1 : -1]
    return torch.log_softmax(logits.float(), -1).gather(1, ids[start:, None])[:, 0]


def compute_plain_logprobs(model: Any, records: Sequence[TokenizedRecord] = RECORDS) -> Tensor:
    """Return the log-probabilities of all response tokens, with one forward pass for each response."""
    rows = []
    for record in records:
        for response in record.responses:
            ids = torch.tensor([[*record.prompt, *response]])
            rows.append(compute_row_logprobs(model, {"input_ids": ids}, len(record.prompt)))
    return torch.cat(rows)


def _require_close(actual: Tensor, expected: Tensor, what: str) -> None:
    if actual.shape != expected.shape:
        raise MismatchError(f"{what}: {len(actual)} tokens instead of {len(expected)}")
    gap = float((actual - expected).detach().abs().max())
    if not gap < LOGPROB_TOLERANCE:
        raise MismatchError(f"{what}: log-probabilities differ by {gap:.2g}")


def _backward(logprobs: Tensor) -> None:
    (logprobs * torch.linspace(0.5, 1.5, len(logprobs))).sum().backward()


def _take_step(parameters: Iterable[Tensor], size: float) -> None:
    """Move each weight by the sign of its gradient, like Adam's first step."""
    with torch.no_grad():
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.add_(parameter.grad.sign(), alpha=size)


def _read_tensor_shapes(folder: Path) -> dict[str, list[int]]:
    shapes = {}
    for file in folder.glob("*.safetensors"):
        with safe_open(file, framework="pt") as tensors:
            shapes |= {name: tensors.get_slice(name).get_shape() for name in tensors.keys()}  # noqa: SIM118
    return shapes


class _Subject:
    """One model, opened by Preftune and by plain transformers."""

    def __init__(self, folder: Path, scratch: Path) -> None:
        self.folder = folder
        self.start = folder / "model"
        self.scratch = scratch
        self.short = RECORDS[1:]

    def open(self) -> None:
        source = locate_model(str(self.start))
        self.tokenizer = load_tokenizer(source)
        self.policy = open_policy(source)
        self.plain = load_plain(self.start)

    def check_tokens(self) -> None:
        record = self._encode(Example((Message("user", QUESTION),), (Response(ANSWER),)))
        expected = self.tokenizer.tokenizer(self._render(image=False), add_special_tokens=False).input_ids
        if [*record.prompt, *record.responses[0]] != expected:
            raise MismatchError("the tokens are not those of the chat template")

    def _render(self, *, image: bool) -> str:
        """Render the conversation with transformers alone, up to the token that ends the answer."""
        tokenizer = self.tokenizer.tokenizer
        question: Any = QUESTION
        answer: Any = ANSWER
        if self.plain.config.model_type in READS_IMAGES:
            question = [{"type": "image"}] * image + [{"type": "text", "text": QUESTION}]
            answer = [{"type": "text", "text": ANSWER}]
        turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        return str(tokenizer.apply_chat_template(turns, tokenize=False)).rstrip()

    def _encode(self, example: Example) -> TokenizedRecord:
        record = self.tokenizer.encode(example, None)
        if isinstance(record, str):
            raise UserError(record)
        return record

    def check_logprobs_and_gradients(self) -> None:
        """The policy is in training mode, so a dropout that is still on shows as a difference."""
        self._compare_with_gradients(self.policy.train()(collate(RECORDS)), compute_plain_logprobs(self.plain))

    def _compare_with_gradients(self, actual: Tensor, expected: Tensor) -> None:
        self.policy.eval().zero_grad()
        self.plain.zero_grad()
        _require_close(actual, expected, "training")
        try:
            _backward(expected)
        except Exception as error:
            raise NoReferenceError(f"the backward pass of transformers fails: {describe_error(error)}") from error
        _backward(actual)
        wanted = {name: value.grad for name, value in self.plain.named_parameters() if value.grad is not None}
        found = dict(self.policy.hf.named_parameters())
        if type(self.policy.hf) is not type(self.plain):
            raise MismatchError(f"a {type(self.plain).__name__} is opened as a {type(self.policy.hf).__name__}")
        floor = 1e-3 * max(float(gradient.norm()) for gradient in wanted.values())
        for name, gradient in wanted.items():
            ours = found[name].grad
            gap = gradient.norm() if ours is None else (ours - gradient).norm()
            if not gap <= GRADIENT_TOLERANCE * max(float(gradient.norm()), floor):
                raise MismatchError(f"the gradient of {name} differs by {gap / gradient.norm():.2g} of its norm")

    @torch.no_grad()
    def check_sampling(self) -> None:
        self._compare_sampler([record.prompt.tolist() for record in RECORDS])

    def _compare_sampler(self, prompts: Sequence[Any]) -> None:
        samples = list(LocalEngine(self.policy, frozenset()).generate(prompts, 2, SamplingParams(max_new_tokens=3)))
        records = []
        for sample in samples:
            prompt = prompts[sample.prompt]
            fields = (np.asarray(prompt), (np.asarray(sample.ids),), (False,), np.zeros(1), np.zeros((1, 1)))
            records.append(TokenizedRecord("s", "", *fields, images=getattr(prompt, "images", None)))
        sampled = torch.tensor(np.concatenate([sample.logp for sample in samples])).float()
        _require_close(sampled, self.policy(collate(records)), "sampler and trainer")

    def check_images(self) -> None:
        """One batch has prompts with a red image, with a blue one of another size, and without any."""
        files = [str(self.folder / f"{colour}.png") for colour in ("red", "blue")]
        prompts = [(Message("user", f"<image>{QUESTION}", {"images": (file,)}),) for file in files]
        records = [self._encode(Example(prompt, (Response(ANSWER),))) for prompt in prompts]
        actual = self.policy(collate([*records, *self.short]))
        length = len(records[0].responses[0])
        if torch.allclose(actual[:length], actual[length : 2 * length], atol=1e-6, rtol=0):
            raise MismatchError("a red and a blue image give the same loss")
        expected = [self._compute_plain_image_logprobs(file, length) for file in files]
        self._compare_with_gradients(actual, torch.cat([*expected, compute_plain_logprobs(self.plain, self.short)]))
        with torch.no_grad():
            self._compare_sampler([self.tokenizer.encode_prompt(prompt) for prompt in prompts])

    def _compute_plain_image_logprobs(self, file: str, response_length: int) -> Tensor:
        assert self.tokenizer.images is not None
        processor = self.tokenizer.images.processor
        inputs = processor(text=[self._render(image=True)], images=[[Image.open(file)]], return_tensors="pt")
        return compute_row_logprobs(self.plain, dict(inputs), inputs["input_ids"].shape[1] - response_length)

    def check_saving(self) -> None:
        _take_step(self.policy.parameters(), 1e-3)
        self._save_and_compare(self.policy, self.scratch / "full")

    @torch.no_grad()
    def _save_and_compare(self, policy: Any, saved: Path) -> Tensor:
        """Save the policy, compare the files with those it started from, and return its log-probabilities."""
        policy.hf.preftune_dtype = torch.float32  # rounding to the bf16 of a real checkpoint would hide a fault
        save_model(policy, self.tokenizer, saved)
        before, after = _read_tensor_shapes(self.start), _read_tensor_shapes(saved)
        if before != after:
            changed = sorted(name for name in before | after if before.get(name) != after.get(name))
            raise MismatchError(f"{len(changed)} of {len(before)} tensors are missing or changed, such as {changed[0]}")
        reloaded = load_plain(saved)
        if type(reloaded) is not type(self.plain):
            raise MismatchError(f"a {type(self.plain).__name__} is saved as a {type(reloaded).__name__}")
        logprobs: Tensor = policy(collate(self.short))
        _require_close(compute_plain_logprobs(reloaded, self.short), logprobs, "the saved model")
        return logprobs

    def check_our_adapter(self) -> None:
        policy = open_policy(str(self.start), lora=LoraConfig(rank=2))
        before = policy(collate(self.short))
        _backward(before)
        _take_step(policy.parameters(), 1e-2)
        after = self._save_and_compare(policy, self.scratch / "lora")
        if (after - before).abs().max() < 3 * LOGPROB_TOLERANCE:
            raise MismatchError("training the adapter changes nothing")
        try:
            adapted = peft.PeftModel.from_pretrained(load_plain(self.start), self.scratch / "lora" / "adapter")
        except Exception as error:
            raise MismatchError(f"peft cannot load our adapter: {describe_error(error)}") from error
        try:
            _require_close(compute_plain_logprobs(adapted, self.short), after, "our adapter in peft")
        except MismatchError:
            self._require_peft_round_trip()
            raise

    def _require_peft_round_trip(self) -> None:
        """Raise NoReferenceError if peft cannot reload an adapter that it made itself."""
        config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
        own = peft.get_peft_model(load_plain(self.start), config)
        own.save_pretrained(self.scratch / "own", save_embedding_layers=False)
        reloaded = peft.PeftModel.from_pretrained(load_plain(self.start), self.scratch / "own")
        if not torch.allclose(*(compute_plain_logprobs(model, self.short) for model in (own, reloaded)), atol=1e-3):
            raise NoReferenceError("peft cannot reload its own adapters of this architecture")

    def check_peft_adapter(self) -> None:
        try:
            adapted = peft.get_peft_model(self.plain, peft.LoraConfig(r=2, target_modules="all-linear"))
            _backward(compute_plain_logprobs(adapted, self.short))
            _take_step((parameter for parameter in adapted.parameters() if parameter.requires_grad), 1e-2)
            adapted.save_pretrained(self.scratch / "peft", save_embedding_layers=False)
        except Exception as error:
            raise NoReferenceError(f"peft cannot adapt all linear layers: {describe_error(error)}") from error
        with torch.no_grad():
            actual = open_policy(str(self.scratch / "peft"))(collate(self.short))
            _require_close(actual, compute_plain_logprobs(adapted, self.short), "an adapter from peft")
