"""A GGUF file holds the same model for transformers and for llama.cpp itself."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console
from safetensors.torch import load_file, save_file
from tokenizers import AddedToken, pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer, GemmaTokenizer, LlamaTokenizer, Qwen2Tokenizer

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.exporting.ollama import TurnFrames, build_modelfile, infer_turn_frames, render_go_template
from preftune.exporting.vocabulary import PRE_TOKENIZERS
from preftune.exporting.write import write_gguf
from preftune.models.load import load_tokenizer, locate_model
from tests import tiny

LLAMA3 = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}
LONG = {
    "rope_type": "longrope",
    "partial_rotary_factor": 0.5,
    "long_factor": [4.0] * 4,
    "short_factor": [1.0, 1.1, 1.2, 1.3],
}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64}
GEMMA = {"query_pre_attn_scalar": 16, "sliding_window": 6}
MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("llama", {}),
    "llama, biased": ("llama", {"attention_bias": True, "tie_word_embeddings": True}),
    "llama 3.1": ("llama", {"rope_parameters": {"rope_theta": 10000.0, **LLAMA3}}),
    "llama, linear": ("llama", {"rope_parameters": {"rope_theta": 10000.0, "rope_type": "linear", "factor": 4.0}}),
    "mistral": ("mistral", {"sliding_window": None}),
    "qwen2": ("qwen2", {}),
    "qwen2, yarn": ("qwen2", {"rope_parameters": {"rope_theta": 10000.0, **YARN}}),
    "qwen3": ("qwen3", {"head_dim": 128}),
    "gemma": ("gemma", {}),
    "gemma2": ("gemma2", {**GEMMA, "attn_logit_softcapping": 0.5, "final_logit_softcapping": 2.0}),
    "gemma3": ("gemma3_text", {**GEMMA, "num_hidden_layers": 7}),
    "phi3": ("phi3", {}),
    "phi3, long": (
        "phi3",
        {
            "max_position_embeddings": 512,
            "rope_parameters": {"rope_theta": 10000.0, **LONG, "original_max_position_embeddings": 256},
        },
    ),
}


def save(path: Path, kind: str = "llama", **options: Any) -> Any:
    """A model folder whose tokenizer cuts texts as GPT-2 does."""
    model = tiny.model(kind, **{"hidden_size": 64, "head_dim": 16, **options})
    model.save_pretrained(path)
    tokenizer = tiny.tokenizer()
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.save_pretrained(path)
    return model


def write(path: Path, kind: str = "f32") -> Path:
    file = path.with_suffix(".gguf")
    write_gguf(path, load_tokenizer(locate_model(str(path))), file, kind, "tiny", Console(quiet=True))
    return file


@pytest.mark.parametrize("name", ["llama", "mistral", "qwen2", "qwen3", "gemma2", "gemma3"])
def test_transformers_reads_the_same_weights_from_the_file(name: str, tmp_path: Path) -> None:
    kind, options = MODELS[name]
    model = save(tmp_path / "m", kind, **options)
    write(tmp_path / "m")
    back = AutoModelForCausalLM.from_pretrained(tmp_path, gguf_file="m.gguf", dtype=torch.float32).state_dict()
    own = model.state_dict()
    assert own.keys() == back.keys()
    assert {key for key in own if not torch.allclose(own[key], back[key], atol=1e-6)} == set()


def test_transformers_reads_the_same_tokenizer_from_the_file(tmp_path: Path) -> None:
    save(tmp_path / "m")
    write(tmp_path / "m")
    back, own = (
        AutoTokenizer.from_pretrained(tmp_path, gguf_file="m.gguf"),
        AutoTokenizer.from_pretrained(tmp_path / "m"),
    )
    text = own.apply_chat_template(
        [{"role": "user", "content": "The 12 ants\n\nin thé tin."}], tokenize=False, add_generation_prompt=True
    )
    assert back(text).input_ids == own(text).input_ids and back.chat_template == own.chat_template
    assert (back.eos_token_id, back.bos_token_id) == (own.eos_token_id, own.bos_token_id)


def test_rotary_frequencies_in_the_files_of_old_models_are_left_out(tmp_path: Path) -> None:
    import gguf

    save(tmp_path / "m")
    file = tmp_path / "m" / "model.safetensors"
    names = [tensor.name for tensor in gguf.GGUFReader(write(tmp_path / "m")).tensors]
    save_file(
        {**load_file(file), "model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(8)}, file, {"format": "pt"}
    )
    assert [tensor.name for tensor in gguf.GGUFReader(write(tmp_path / "m")).tensors] == names


def test_the_length_before_it_was_stretched_is_in_the_file(tmp_path: Path) -> None:
    import gguf

    linear = {"rope_theta": 10000.0, "rope_type": "linear", "factor": 4.0}
    save(tmp_path / "m", max_position_embeddings=512, rope_parameters=linear)
    field = gguf.GGUFReader(write(tmp_path / "m")).fields["llama.rope.scaling.original_context_length"]
    assert field.contents() == 128


@pytest.mark.parametrize(
    ("kind", "largest"), [("f16", 1e-3), ("bf16", 1e-2), ("q8_0", 1e-2), ("q5_1", 0.05), ("q4_0", 0.15)]
)
def test_smaller_types_keep_the_weights_nearly(kind: str, largest: float, tmp_path: Path) -> None:
    own = save(tmp_path / "m").state_dict()
    write(tmp_path / "m", kind)
    back = AutoModelForCausalLM.from_pretrained(tmp_path, gguf_file="m.gguf", dtype=torch.float32).state_dict()
    errors = {key: float((own[key] - back[key]).abs().max() / own[key].abs().max()) for key in own}
    assert 0 < max(errors.values()) < largest
    assert errors["model.norm.weight"] == 0 and errors["model.embed_tokens.weight"] < 1e-2


@pytest.mark.parametrize(
    ("kind", "options", "what"),
    [
        ("gpt2", {}, "models of type gpt2"),
        ("llama", {"hidden_act": "gelu"}, "activation gelu"),
        ("gemma2", {"query_pre_attn_scalar": 24}, "scaled by 24"),
        ("gemma2", {**GEMMA, "attn_logit_softcapping": None}, "none capped"),
        ("qwen3", {"attention_bias": True}, "biases in its attention"),
        (
            "qwen2",
            {"rope_parameters": {"rope_theta": 10000.0, **YARN, "attention_factor": 1.5}},
            "non-default attention_factor",
        ),
        ("qwen2", {"rope_parameters": {"rope_theta": 10000.0, **LLAMA3}}, "positions of type llama3"),
    ],
)
def test_a_model_that_would_answer_otherwise_is_refused_with_the_name_of_another_converter(
    kind: str, options: dict[str, Any], what: str, tmp_path: Path
) -> None:
    save(tmp_path / "m", kind, **options)
    with pytest.raises(UserError, match=rf"{what}.*convert_hf_to_gguf\.py"):
        write(tmp_path / "m")
    assert not list(tmp_path.glob("*.gguf"))


def test_a_tokenizer_that_llama_cpp_does_not_know_is_refused(tmp_path: Path) -> None:
    tiny.save(tmp_path / "m")  # it does not cut texts at all
    with pytest.raises(UserError, match=r"pre-tokenizer.*convert_hf_to_gguf\.py"):
        write(tmp_path / "m")


def test_qwens_way_to_cut_texts_is_known_by_its_name(tmp_path: Path) -> None:
    import gguf

    own = tiny.tokenizer()
    vocab = json.loads(own.backend_tokenizer.to_str())["model"]
    theirs = Qwen2Tokenizer(vocab=vocab["vocab"], merges=[tuple(pair) for pair in vocab["merges"]], eos_token="<|end|>")
    save(tmp_path / "m")
    theirs.save_pretrained(tmp_path / "m")
    assert gguf.GGUFReader(write(tmp_path / "m")).fields["tokenizer.ggml.pre"].contents() == "qwen2"
    assert (
        len({expressions for _, _, expressions in PRE_TOKENIZERS}) == len(PRE_TOKENIZERS) - 1
    )  # two ways differ only in what is merged


# --- Ollama -------------------------------------------------------------------------------------------------------------------


def test_the_modelfile_has_the_template_and_where_an_answer_ends() -> None:
    assert build_modelfile(ChatTokenizer(tiny.tokenizer()), "m.gguf") == (
        "FROM ./m.gguf\nPARAMETER repeat_penalty 1\n"
        'TEMPLATE """{{ range .Messages }}{{ if eq .Role "user" }}<|user|>{{ .Content }}<|end|>\n'
        '{{ else if eq .Role "assistant" }}<|assistant|>{{ .Content }}<|end|>\n'
        '{{ else if eq .Role "system" }}<|system|>{{ .Content }}<|end|>\n{{ end }}{{ end }}<|assistant|>"""\nPARAMETER stop "<|end|>"\n'
    )


def test_a_template_that_does_more_than_frame_turns_is_left_to_ollama() -> None:
    chat = ChatTokenizer(
        tiny.tokenizer(template=tiny.TEMPLATE.replace("m['content']", "m['content'] ~ messages | length"))
    )
    assert infer_turn_frames(chat) is None and "TEMPLATE" not in build_modelfile(chat, "m.gguf")


@pytest.mark.skipif(shutil.which("go") is None, reason="needs Go, in whose template language it is")
@pytest.mark.parametrize(
    "opening",
    [
        "{% if messages[0].role != 'system' %}<|system|>Be {{ '{{' }}kind}}<|end|>\n{% endif %}",
        "{% if messages[0].role == 'system' %}{{ raise_exception('no system turn') }}{% endif %}",
    ],
    ids=["with a system text of its own", "without system turns"],
)
def test_go_writes_the_template_as_jinja_does(opening: str, tmp_path: Path) -> None:
    chat = ChatTokenizer(tiny.tokenizer(template=opening + tiny.TEMPLATE))
    frames = infer_turn_frames(chat)
    assert isinstance(frames, TurnFrames)
    chat.join_system()
    turns = [
        {"Role": "system", "Content": "S"},
        {"Role": "user", "Content": "Hi {{ }}"},
        {"Role": "assistant", "Content": "A"},
    ]
    turns += [{"Role": "user", "Content": "B"}]
    (tmp_path / "data.json").write_text(
        json.dumps({"template": render_go_template(frames), "talks": [turns, turns[1:], turns[1:2]]})
    )
    (tmp_path / "main.go").write_text(GO)
    done = subprocess.run(["go", "run", "main.go"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    expected = [
        chat.tokenizer.apply_chat_template(
            [{"role": turn["Role"], "content": turn["Content"]} for turn in talk],
            tokenize=False,
            add_generation_prompt=True,
        )
        for talk in (turns, turns[1:], turns[1:2])
    ]
    assert json.loads(done.stdout) == expected


GO = """
package main

import ("bytes"; "encoding/json"; "os"; "text/template")

type Turn struct { Role, Content string }

func main() {
    var data struct { Template string; Talks [][]Turn }
    raw, _ := os.ReadFile("data.json")
    json.Unmarshal(raw, &data)
    written := []string{}
    for _, talk := range data.Talks {
        system := ""
        if talk[0].Role == "system" { system = talk[0].Content }
        var text bytes.Buffer
        err := template.Must(template.New("").Parse(data.Template)).Execute(&text, map[string]any{"System": system, "Messages": talk})
        if err != nil { panic(err) }
        written = append(written, text.String())
    }
    json.NewEncoder(os.Stdout).Encode(written)
}
"""


# --- llama.cpp ----------------------------------------------------------------------------------------------------------------

ASK = """
import json, sys, xllamacpp
file, questions = json.load(sys.stdin)
settings = xllamacpp.CommonParams()
settings.model.path, settings.n_ctx, settings.n_parallel, settings.warmup, settings.verbosity = file, 256, 1, False, -1
settings.cpuparams.n_threads = settings.cpuparams_batch.n_threads = 1  # several wait for each other without sleeping
server = xllamacpp.Server(settings)
handle = lambda question: (server.handle_chat_completions if "messages" in question else server.handle_completions)(question)
print(json.dumps([handle(question) for question in questions]))
"""


def ask_llama_cpp(file: Path, *questions: dict[str, Any]) -> list[Any]:
    """What llama.cpp answers with this file. It has a process of its own, which an unknown processor or a wrong file may kill."""
    if find_spec("xllamacpp") is None:
        pytest.skip("llama.cpp is not installed: pip install xllamacpp")
    told = json.dumps([str(file), [{"temperature": 0, **question} for question in questions]])
    done = subprocess.run([sys.executable, "-c", ASK], input=told, capture_output=True, text=True, timeout=300)
    if done.returncode == -signal.SIGILL:
        pytest.skip("this processor lacks instructions that the package xllamacpp was built for")
    assert done.returncode == 0, done.stderr[-2000:]
    return json.loads(done.stdout.splitlines()[-1])


def require_same_next_token(answer: Any, model: Any, ids: list[int]) -> None:
    """The most probable tokens after these ids are those of llama.cpp's answer, with the same probabilities; near ones in any order."""
    theirs = {one["id"]: one["logprob"] for one in answer["choices"][0]["logprobs"]["content"][0]["top_logprobs"]}
    with torch.no_grad():
        own = model(torch.tensor([ids])).logits[0, -1].log_softmax(-1)
    assert list(theirs.values()) == pytest.approx(own[list(theirs)].tolist(), abs=5e-3)  # its cache is in fp16
    assert list(theirs.values()) == pytest.approx(own.topk(5).values.tolist(), abs=5e-3)


@pytest.mark.few(5)
@pytest.mark.parametrize("name", MODELS)
def test_llama_cpp_computes_the_same_probabilities(name: str, tmp_path: Path) -> None:
    kind, options = MODELS[name]
    model = save(tmp_path / "m", kind, **options)
    ids = torch.randint(7, 320, (40,), generator=torch.Generator().manual_seed(0)).tolist()
    [answer] = ask_llama_cpp(write(tmp_path / "m"), {"prompt": ids, "n_predict": 1, "n_probs": 5})
    require_same_next_token(answer, model, ids)


@pytest.mark.long
def test_the_small_model_answers_in_llama_cpp_as_here(smollm2: Path, tmp_path: Path) -> None:
    from preftune.exporting.command import export
    from preftune.sampling.chat import load_chat_model, stream_reply
    from preftune.sampling.sampling import SamplingParams

    questions = ("What is the capital of France?", "Count from 1 to 12.")
    asked = [{"messages": [{"role": "user", "content": question}], "max_tokens": 12} for question in questions]
    theirs = ask_llama_cpp(export(str(smollm2), tmp_path).path, *asked)
    policy, tokenizer = load_chat_model(str(smollm2))
    for question, their in zip(questions, theirs, strict=True):
        ours = stream_reply(
            policy, tokenizer, [Message("user", question)], SamplingParams(12, 0.0), 0, lambda piece: None
        ).text
        assert their["choices"][0]["message"]["content"].strip() == ours


def sentencepiece(kind: str) -> Any:
    """A tokenizer as models of this type have it."""
    words = ["▁the", "▁th", "▁t", "th", "the", "he", "in", "▁in", "▁ca", "ca", "cat", "at", "▁cat", "▁▁"]
    letters = [f"<0x{n:02X}>" for n in range(256)] + list("▁abcdefghint.")
    vocab = {text: n for n, text in enumerate(["<unk>", "<s>", "</s>", *letters, *words])}
    merges = [
        (word[:cut], word[cut:])
        for word in words
        for cut in range(1, len(word))
        if word[:cut] in vocab and word[cut:] in vocab
    ]
    if kind == "gemma":
        made = GemmaTokenizer(
            vocab=vocab, merges=merges, bos_token="<s>", eos_token="</s>", pad_token="<unk>", mask_token="<unk>"
        )
        made.add_tokens([AddedToken("▁▁", normalized=True)])
    else:
        made = LlamaTokenizer(vocab=vocab, merges=merges)
    control = {
        "<|endoftext|>": False,
        "<|user|>": kind == "phi3",
        "<|assistant|>": kind == "phi3",
        "<|end|>": kind == "phi3",
    }
    made.add_tokens(
        [AddedToken(text, rstrip=strips, normalized=False) for text, strips in control.items()], special_tokens=True
    )
    made.chat_template = (
        "{{ bos_token }}{% for m in messages %}{{ '<|' + m['role'] + '|>\n' + m['content'] + '<|end|>\n' }}{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|assistant|>\n' }}{% endif %}"
    )
    return made


@pytest.mark.parametrize("kind", ["llama", "gemma", "phi3"])
def test_llama_cpp_reads_chats_with_a_sentencepiece_tokenizer_as_in_training(kind: str, tmp_path: Path) -> None:
    model, tokenizer = save(tmp_path / "m", kind), sentencepiece(kind)
    tokenizer.save_pretrained(tmp_path / "m")
    texts = ["the cat in the hat", "thecat ate nine.", "é tin", *(["a  cat"] if kind == "gemma" else [])]
    spaces, letter = tokenizer.convert_tokens_to_ids(["▁▁", "t"])
    told = {
        "max_tokens": 1,
        "logprobs": True,
        "top_logprobs": 5,
        "logit_bias": [[letter, 1000]],
    }  # it names no tokens that are no text
    asked = [{**told, "messages": [{"role": "user", "content": text}]} for text in texts]
    *answers, forced = ask_llama_cpp(
        write(tmp_path / "m"), *asked, {"prompt": "a", "n_predict": 1, "logit_bias": [[spaces, 1000]]}
    )
    chat = load_tokenizer(locate_model(str(tmp_path / "m")))
    for text, answer in zip(texts, answers, strict=True):
        require_same_next_token(answer, model, chat.encode_prompt([Message("user", text)]))
    assert forced["choices"][0]["text"] == "  "
