"""Configs of other tools become ours: the same numbers, and nothing is lost without a word."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from preftune.cli.common.arguments import resolve_arguments
from preftune.cli.main import app
from preftune.convert import ConversionResult, convert_config
from preftune.errors import UserError
from tests.test_foreign_names import names, picked

LLAMAFACTORY = """
model_name_or_path: acme/small-chat
stage: dpo
finetuning_type: lora
lora_rank: 4
lora_target: q_proj,v_proj
pref_loss: simpo
pref_beta: 2.5
simpo_gamma: 0.5
dataset: shop
dataset_dir: sets
template: qwen
cutoff_len: 6000
per_device_train_batch_size: 2
gradient_accumulation_steps: 4
num_train_epochs: 2.0
lr_scheduler_type: cosine
learning_rate: 2.0e-6
max_steps: 200
warmup_steps: 20
val_size: 0.1
eval_steps: 25
plot_loss: true
output_dir: saves/shop
"""
AXOLOTL = """
base_model: acme/small-chat
rl: kto
rl_beta: 0.3
kto_desirable_weight: 0.2
datasets:
  - path: acme/judged
    type: chat_template
    split: train
    field_messages: talk
adapter: qlora
load_in_4bit: true
lora_r: 32
lora_alpha: 64
lora_target_linear: true
sample_packing: false
wandb_project:
micro_batch_size: 2
gradient_accumulation_steps: 8
num_epochs: 1
optimizer: adamw_bnb_8bit
learning_rate: 0.0002
activation_checkpointing: {enabled: true}
output_dir: ./outputs/kto
"""
SWIFT = """
# four cards
gpus=4
CUDA_VISIBLE_DEVICES=0,1,2,3 \\
NPROC_PER_NODE=$gpus \\
swift rlhf \\
    --rlhf_type grpo \\
    --model Acme/Small-7B \\
    --reward_funcs accuracy format \\
    --reward_weights 1 0.5 \\
    --train_type full \\
    --dataset Acme/sums#500 \\
    --max_completion_length 1024 \\
    --per_device_train_batch_size 8 \\
    --gradient_accumulation_steps $(expr 16 / $gpus) \\
    --num_generations 16 \\
    --temperature 0.9 \\
    --learning_rate $RATE \\
    --deepspeed zero2 --output_dir output
"""
SCRIPT = """
from pathlib import Path
from datasets import load_dataset
from trl import GRPOConfig, GRPOTrainer
Path("this-ran").touch()
MODEL = "acme/small-chat"
rows = load_dataset("acme/questions", "hard", split="train").map(lambda row: row)

def short(completions, **kwargs):
    return [1.0 for _ in completions]

args = GRPOConfig(output_dir="short", per_device_train_batch_size=16, num_generations=4, beta=0.04, learning_rate=find_rate())
trainer = GRPOTrainer(model=MODEL, reward_funcs=short, args=args, train_dataset=rows)
trainer.train()
"""

WITH_TOOLS = """
from datasets import load_dataset
from trl import GRPOConfig, GRPOTrainer

def right(completions, answer, **kwargs):
    return [1.0 for _ in completions]

def look_up(word: str) -> str:
    return word

class Shop:
    pass

if __name__ == "__main__":
    rows, test_rows = load_dataset("acme/questions", split=["train[:50]", "test[:5%]"])
    rows = rows.map(lambda row: row)
    args = GRPOConfig(output_dir="out")
    args.beta = 0.02
    trainer = GRPOTrainer("acme/small", reward_funcs=[right], args=args, train_dataset=rows, eval_dataset=test_rows, tools=[look_up],
                          environment_factory=Shop, callbacks=[Log()])
    trainer.train()
"""


UNSLOTH_ARGUMENTS = """
model, tokenizer = FastLanguageModel.from_pretrained(model_name="acme/small", max_seq_length=512, load_in_4bit=True)
model = FastLanguageModel.get_peft_model(model, r=4, target_modules=["q_proj"], lora_alpha=8)
rate, all = 2e-4, 8
args = TrainingArguments(per_device_train_batch_size=2, gradient_accumulation_steps=all // 2, learning_rate=rate, output_dir="out", **more)
talks = load_dataset("acme/talks", split="train")
trainer = SFTTrainer(model=model, tokenizer=tokenizer, train_dataset=talks, max_seq_length=512, args=args)
"""
PACKED = """
args = SFTConfig(output_dir="out", packing=True, eval_steps=0.1)
SFTTrainer("acme/small", args=args, train_dataset=load_dataset("acme/talks", split="train"), peft_config=LoraConfig()).train()
"""
REWARDS = """
args = GRPOConfig(output_dir="out", reward_weights=[1.0, 0.5, 0.2])
rewards = [accuracy_reward, get_soft_overlong_punishment(512, 64), think_format_reward]
GRPOTrainer("acme/small", reward_funcs=rewards, args=args, train_dataset=load_dataset("acme/sums", split="train")).train()
"""
HALVES = """
halves = load_dataset("acme/pairs", split="train").train_test_split(test_size=0.1)
DPOTrainer("acme/small", args=DPOConfig(output_dir="out"), train_dataset=halves["train"], eval_dataset=halves["test"]).train()
"""


def converted(tmp_path: Path, name: str, text: str, method: str | None = None) -> ConversionResult:
    """What becomes of a file, or of a command where there is no name."""
    if name:
        (tmp_path / name).write_text(text)
    return convert_config(str(tmp_path / name) if name else text, method)


def loaded(made: ConversionResult, tmp_path: Path) -> dict[str, object]:
    """The config as `preftune train` reads it."""
    (tmp_path / "new.yaml").write_text(made.yaml)
    return resolve_arguments([str(tmp_path / "new.yaml")])[1].model_dump(mode="json")


def test_llamafactory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sets").mkdir()
    (tmp_path / "sets" / "dataset_info.json").write_text(
        '{"shop": {"file_name": "shop.jsonl", "ranking": true, "columns": {"prompt": "ask", "chosen": "yes", "rejected": "no"}}}'
    )
    (tmp_path / "sets" / "shop.jsonl").write_text('{"ask": "Open?", "yes": "Until six.", "no": "Go away."}\n' * 3)
    made = converted(tmp_path, "old.yaml", LLAMAFACTORY)
    wanted = {
        "use": "simpo", "model": "acme/small-chat", "data.path": ["sets/shop.jsonl"], "lora.rank": 4, "lora.alpha": 8.0,
        "lora.targets": ["q_proj", "v_proj"], "method.beta": 2.5, "method.gamma_ratio": 0.2, "prompts_per_step": 8, "epochs": 2,
        "max_length": 6000, "tokens_per_microbatch": 6000, "lr": 2e-6, "min_lr_ratio": 0.0, "warmup": 0.1, "eval_fraction": 0.1,
        "eval_every": 25, "output": "saves/shop",
    }  # fmt: skip
    values = loaded(made, tmp_path)
    assert picked(values, wanted) == wanted
    from preftune.data.formats import read

    (record,) = {
        tuple(one.text for one in row.responses)
        for row in read("sets/shop.jsonl", columns=values["data"]["columns"]).examples
    }  # type: ignore[index]
    assert set(record) == {"Until six.", "Go away."}
    assert {"template", "plot_loss"} <= {name for names in made.left.values() for name in names}


def test_a_python_script_is_read_and_never_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    made = converted(tmp_path, "old.py", SCRIPT)
    wanted = {
        "use": "grpo", "model": "acme/small-chat", "data.path": ["acme/questions/hard"], "judge.use": "rewards.py:short", "rollout.n": 4,
        "prompts_per_step": 4, "method.kl": 0.04, "epochs": 3, "schedule": "linear", "output": "short",
    }  # fmt: skip
    assert picked(loaded(made, tmp_path), wanted) == wanted
    assert "its value is computed: find_rate()" in made.left
    assert not (tmp_path / "this-ran").exists()


def test_tools_and_data_of_a_script_are_found_and_its_other_code_is_named(tmp_path: Path) -> None:
    made = converted(tmp_path, "old.py", WITH_TOOLS)
    file = tmp_path / "old.py"
    wanted = {
        "data.path": ["acme/questions"], "data.limit": 50, "eval_data.path": ["acme/questions:test"], "method.kl": 0.02,
        "tools": [f"{file}:look_up"], "environment": f"{file}:Shop", "judge.use": f"{file}:right",
    }  # fmt: skip
    for name in ("right", "look_up", "Shop"):
        assert f"{file}:{name}" in made.yaml
    assert picked(loaded(made, tmp_path), wanted) == wanted
    assert {"map", "split", "callbacks"} <= {name for names in made.left.values() for name in names}


TWO_TRAINERS = """
pairs = load_dataset("acme/pairs", split="train")
args = DPOConfig(output_dir="dpo", beta=0.3, loss_type="sigmoid", num_train_epochs=2, eval_strategy="steps", eval_steps=5,
                 metric_for_best_model="eval_rewards/accuracies", load_best_model_at_end=True)
DPOTrainer("acme/small", args=args, train_dataset=pairs, eval_dataset=pairs, peft_config=LoraConfig(r=8)).train()
online = GRPOConfig(output_dir="grpo", num_generations=4, beta=0.04)
GRPOTrainer("dpo", reward_funcs=accuracy_reward, args=online, train_dataset=load_dataset("acme/sums", split="train")).train()
"""


def test_steps_without_effect_are_named(tmp_path: Path) -> None:
    made = convert_config(
        "trl dpo --model_name_or_path a/b --dataset_name a/c --output_dir out --eval_strategy epoch --eval_steps 50"
    )
    assert made.left == {
        "here it is `eval_every`, a number of steps": ["eval_strategy"],
        "it had no effect: the strategy was `epoch`": ["eval_steps"],
    }


def test_of_two_trainers_in_a_script_each_has_its_own_settings(tmp_path: Path) -> None:
    first = converted(tmp_path, "old.py", TWO_TRAINERS)
    wanted = {
        "use": "dpo",
        "method.beta": 0.3,
        "lora.rank": 8,
        "epochs": 2,
        "best_metric": "accuracy",
        "best_mode": "max",
        "output": "dpo",
    }
    assert picked(loaded(first, tmp_path), wanted) == wanted
    second = convert_config(str(tmp_path / "old.py"), "grpo")
    wanted = {
        "use": "grpo",
        "method.kl": 0.04,
        "rollout.n": 4,
        "lora": None,
        "epochs": 3,
        "best_metric": None,
        "output": "grpo",
    }
    assert picked(loaded(second, tmp_path), wanted) == wanted
    assert [made.left["convert each of them by itself"] for made in (first, second)] == [
        ["the other trainings of this file (GRPOTrainer)"],
        ["the other trainings of this file (DPOTrainer)"],
    ]


def test_of_two_commands_in_a_script_the_one_that_was_asked_for_is_converted(tmp_path: Path) -> None:
    rest = "--model_name_or_path acme/small --dataset_name acme/rows --output_dir out"
    (tmp_path / "old.sh").write_text(f"trl sft {rest} --learning_rate 1e-5\ntrl dpo {rest} --learning_rate 1e-6\n")
    assert [convert_config(str(tmp_path / "old.sh"), method).method for method in (None, "sft", "dpo")] == [
        "sft",
        "sft",
        "dpo",
    ]


VERL = """
python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo data.train_files=$HOME/sums/train.parquet data.train_batch_size=1024 \\
    data.max_response_length=2048 actor_rollout_ref.model.path=acme/small actor_rollout_ref.actor.optim.lr=2e-6 \\
    critic.optim.weight_decay=0.5 \\
    actor_rollout_ref.actor.ppo_mini_batch_size=256 actor_rollout_ref.actor.use_kl_loss=True actor_rollout_ref.actor.kl_loss_coef=0.002 \\
    actor_rollout_ref.rollout.name=vllm actor_rollout_ref.rollout.n=5 trainer.save_freq=20 trainer.total_epochs=15 \\
    custom_reward_function.path=mine.py custom_reward_function.name=score trainer.default_local_dir=out $@
"""
OPENRLHF = """
MODEL=acme/small
DATA=(
   --prompt_data acme/sums
   # --reward_pretrain nothing
   --input_key question
   --n_samples_per_prompt 8
   --rollout_batch_size 256
   --train_batch_size 1024
   --num_episodes 2
   --max_epochs 3
)
ray job submit --address="http://127.0.0.1:8265" -- python3 -m openrlhf.cli.train_ppo_ray --pretrain ${MODEL} \\
   ${DATA[@]} --advantage_estimator group_norm --reward_pretrain acme/judge --save_path out --save_steps 5
"""


@pytest.mark.parametrize(
    ("command", "wanted"),
    [
        ("swift rlhf --rlhf_type simpo", {"method.beta": 2.0, "method.gamma_ratio": 0.5, "method.sft_weight": 1.0}),
        (
            "swift rlhf --rlhf_type grpo",
            {"method.kl": 0.04, "rollout.temperature": 0.9, "method.loss_average": "response"},
        ),
        (
            "llamafactory-cli train --stage ppo",
            {"method.passes": 4, "method.kl": 0.2, "method.gamma": 1.0, "rollout.top_k": 50},
        ),
        (
            "llamafactory-cli train --stage sft --dataset a,b --max_samples 10",
            {"data.limit": None},
        ),  # it would be of the first file alone
        ("llamafactory-cli train --stage sft --dataset a --max_samples 10", {"data.limit": 10}),
        ("trl rloo --reward_funcs accuracy_reward", {"rollout.n": 2, "prompts_per_step": 4, "method.kl": 0.05}),
        (
            "trl dpo --use_peft --lora_dropout 0.05",
            {"lora.dropout": 0.0, "lora.rank": 16, "lora.targets": ["q_proj", "v_proj"]},
        ),
        ("trl sft --use_peft", {"lora.dropout": 0.05}),
        (
            "trl grpo --loss_type cispo --epsilon_high 5 --epsilon 0.2",
            {"use": "cispo", "method.clip_high": 4.0, "method.clip": 1.0},
        ),
        ("torchrun --nnodes 2 --nproc_per_node 4 sft.py --per_device_train_batch_size 2", {"prompts_per_step": 16}),
        (
            "NNODES=2 NPROC_PER_NODE=4 swift sft --per_device_train_batch_size 2",
            {"prompts_per_step": 16, "weight_decay": 0.1},
        ),
        ("llamafactory-cli train --stage sft --mask_history true", {"method.turns": "last"}),
        (
            'swift rlhf --rlhf_type grpo --columns \'{"answer": "solution"}\'',
            {"data.columns": {"reference_answer": "answer"}},
        ),
    ],
)
def test_where_nothing_is_set_the_tool_s_own_value_counts(
    command: str, wanted: dict[str, object], tmp_path: Path
) -> None:
    made = convert_config(
        f"{command} --model_name_or_path acme/small --output_dir out"
        + " --dataset acme/rows" * ("--dataset" not in command)
    )
    assert picked(loaded(made, tmp_path), wanted) == wanted


def test_trl_commands_and_their_config_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "c.yaml").write_text(
        "model_name_or_path: acme/small-chat\ndataset_name: acme/pairs\nbeta: 0.2\nlearning_rate: 1e-4\n"
    )
    line = "accelerate launch --num_processes 2 examples/dpo.py --config c.yaml --learning_rate 5e-7 --label_smoothing 0.1 --output_dir out"
    wanted = {
        "use": "cdpo",
        "method.beta": 0.2,
        "method.epsilon": 0.1,
        "lr": 5e-7,
        "prompts_per_step": 16,
        "lora": None,
    }
    assert picked(loaded(convert_config(line), tmp_path), wanted) == wanted
    with pytest.raises(UserError, match="--method dpo"):
        convert_config("c.yaml")
    assert convert_config("c.yaml", "dpo").method == "dpo"


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("gone.yaml", "no such file"),
        ("python -m openrlhf.cli.train_kd --beta 1", "`kd` is `distill` here"),
        ("trl gkd --beta 1", "`gkd` is `distill` here"),
        ("ls -l /tmp", "no training command"),
        ("llamafactory-cli train --model_name_or_path m --template llama3 --export_dir out", "trains nothing"),
        ("trl dpo --loss_type exo_pair", "loss `exo_pair`"),
        ("trl kto --loss_type apo_zero_unpaired", "loss `apo_zero_unpaired`"),
        ("trl sft --loss_type dft", "loss `dft`"),
        ("trl dpo --loss_type sigmoid bco_pair sft", "loss `bco_pair`"),
        ("trl dpo --loss_type sigmoid hinge", "sigmoid, hinge cannot be added up"),
        ("trl dpo --config gone.yaml", "gone.yaml"),
    ],
)
def test_what_cannot_be_converted_is_one_clear_line(source: str, words: str) -> None:
    with pytest.raises(UserError, match=words):
        convert_config(source)


def test_no_setting_of_trl_is_lost_without_a_word() -> None:
    base = "trl dpo --model_name_or_path acme/small-chat --dataset_name acme/pairs --output_dir out"
    plain = convert_config(base)
    silent = []
    for name in sorted(names("dpo") - {"model_name_or_path", "dataset_name", "output_dir", "loss_type"}):
        made = convert_config(f"{base} --{name} 7")
        if made.yaml == plain.yaml and name not in {one for names in made.left.values() for one in names}:
            silent.append(name)
    assert silent == []


def test_the_command_writes_a_file_and_never_over_one(tmp_path: Path) -> None:
    words = [
        "convert",
        "trl sft --model_name_or_path acme/small --dataset_name acme/talks",
        "--output",
        str(tmp_path / "new.yaml"),
    ]
    assert CliRunner().invoke(app, words).exit_code == 0
    assert resolve_arguments([str(tmp_path / "new.yaml")])[0] == "sft"
    assert isinstance(CliRunner().invoke(app, words).exception, UserError)


def test_in_verl_a_model_without_a_dot_is_a_group_of_settings() -> None:
    words = "python -m verl.trainer.sft_trainer model=hf_model data.train_files=a.parquet optim.lr=1e-5 model.path="
    assert "hf_model" not in convert_config(words).yaml and "model" in convert_config(words).missing
    assert "model: m" in convert_config(words + "m").yaml


def test_the_reward_server_of_paddlenlp_gives_the_scores(tmp_path: Path) -> None:
    file = tmp_path / "grpo_argument.yaml"
    file.write_text(
        "rl_algorithm: grpo\nactor_model_name_or_path: m\nuse_rm_server: true\nreward_server: http://127.0.0.1:8731\n"
    )
    assert 'judge: "http://127.0.0.1:8731"' in convert_config(str(file)).yaml


# ---- each tool, and all that a shell can do

SERVER = "http://127.0.0.1:5000/get_reward"
REWARD_OF_OPENRLHF = """
ARGS=(--model.model_name_or_path acme/small --data.dataset acme/pairs)
ARGS+=(--ds.lora.rank 8 --adam.betas 0.9 0.98)  # a comment
if [[ -z "$SLURM_JOB_ID" ]]; then ARGS+=(--lr_warmup_ratio 0.1); else ARGS+=(--lr_warmup_ratio 0.5); fi
deepspeed --module openrlhf.cli.train_rm "${ARGS[@]}" --train.batch_size 32 --data.max_samples 500 --adam.lr 2e-5 --ckpt.output_dir out
"""
FUNCTION_AND_LOOP = """
train() {
  trl dpo --model_name_or_path acme/small --dataset_name acme/pairs --beta $1 --learning_rate "$LR" --output_dir "out/$1"
}
: ${LR:=3e-6}
echo "trl dpo --beta 9 was slow"
for beta in 0.3 0.7; do train $beta; done
"""
CONFIG_IN_THE_SCRIPT = """
cat > /tmp/sft.yaml <<EOF
model_name_or_path: ${MODEL:-acme/small}
stage: sft
finetuning_type: full
dataset: talks
learning_rate: 3.0e-6
output_dir: out
EOF
CUDA_VISIBLE_DEVICES=0,1 llamafactory-cli train /tmp/sft.yaml num_train_epochs=2
"""
CASES = """
case "${DEVICE:-gpu}" in
  gpu|cuda) batch=$(( 4 * ${NODES:-2} )) ;;
  *) batch=1 ;;
esac
model=/models/acme/small
CMD="swift sft --model $model --train_type full --dataset a.jsonl --per_device_train_batch_size $batch --gradient_accumulation_steps 1"
CMD="$CMD --run_name '' --output_dir out/${model##*/} --num_train_epochs 4"
eval $CMD
"""
VERL_SFT = """
set -x
if [ "$#" -lt 2 ]; then echo "Usage: $0 GPUS FOLDER"; exit 1; fi
torchrun --nproc_per_node=$1 -m verl.trainer.sft_trainer data.train_files=$HOME/a.parquet data.train_batch_size=64 \\
  optim.lr=1e-4 model.path=acme/small trainer.default_local_dir=$2 trainer.total_epochs=${EPOCHS-4} model.lora_rank=32 "$@"
"""
PADDLE_DPO = """{
  "model_name_or_path": "acme/small", "train_dataset_path": "./data/train.jsonl", "dev_dataset_path": "./data/dev.jsonl",
  "output_dir": "./checkpoints/dpo", "per_device_train_batch_size": 1, "gradient_accumulation_steps": 8, "max_steps": 100,
  "learning_rate": 1e-06, "warmup_steps": 10, "evaluation_strategy": "steps", "eval_steps": 50, "max_seq_len": 4096, "max_prompt_len": 2048,
  "bf16": true, "fp16_opt_level": "O2", "do_train": true, "tensor_parallel_degree": 8, "sharding": "stage1", "flash_mask": true,
  "recompute": true, "beta": 0.3, "loss_type": "ipo", "lora": true, "lora_rank": 64, "seed": 42
}"""
PADDLE_RL = """
rl_algorithm: grpo
actor_model_name_or_path: acme/small
reward_model_name_or_path: acme/judge
output_dir: out
train_datasets: train.jsonl
prompt_key: src
response_key: tgt
max_prompt_len: 512
max_dec_len: 4096
max_length: 4608
global_batch_size: 64
global_mini_batch_size: 16
rollout_n: 4
update_iters: 2
learning_rate: 5e-7
min_learning_rate: 5e-8
lr_scheduler_type: cosine
num_train_epochs: 6
kl_coeff: 0.0
kl_loss_coeff: 0.002
clip_range_ratio_low: 0.1
clip_range_ratio_high: 0.3
use_fused_rms_norm: true
"""
PADDLE_LAUNCH = """python -u -m paddle.distributed.launch --gpus "0,1,2,3" run_finetune.py --model_name_or_path acme/small
 --dataset_name_or_path ./data --output_dir out --per_device_train_batch_size 2 --src_length 1024 --learning_rate 3e-5 --lora true"""
OPENRLHF_RL = """python -m openrlhf.cli.train_ppo_ray --actor.model_name_or_path acme/small --reward.model_name_or_path acme/judge
 --data.prompt_dataset acme/sums --algo.advantage.estimator rloo --algo.kl.init_coef 1e-3 --actor.eps_clip_low_high 0.2 0.27
 --rollout.batch_size 64 --train.batch_size 64 --rollout.n_samples_per_prompt 4 --rollout.max_new_tokens 300 --critic.adam.lr 1e-5
 --train.num_episodes 3 --reward.clip_range -5 5 --ckpt.output_dir out"""
LLAMAFACTORY_1 = """
model: acme/small
model_class: llm
peft_config: {name: lora, r: 4, lora_alpha: 12, target_modules: all}
quant_config: {name: bnb, quantization_bit: 4}
train_dataset: talks.yaml
output_dir: out
micro_batch_size: 2
cutoff_len: 3000
learning_rate: 2.0e-5
max_steps: 10
"""
UNSLOTH = """
from trl import SFTConfig, SFTTrainer, DPOTrainer, DPOConfig
from unsloth import FastLanguageModel, PatchFastRL, UnslothTrainer, UnslothTrainingArguments
PatchFastRL("GRPO", FastLanguageModel)
model, tokenizer = FastLanguageModel.from_pretrained("acme/small", load_in_4bit=True)
arguments = UnslothTrainingArguments(learning_rate=5e-5, embedding_learning_rate=1e-5, num_train_epochs=2, output_dir="out")
UnslothTrainer(model=model, train_dataset=load_dataset("acme/talks", split="train"), args=arguments).train()
DPOTrainer(model=model, args=DPOConfig(beta=0.7)).train()
"""


@pytest.mark.parametrize(
    ("name", "text", "wanted", "named"),
    [
        ("old.yml", AXOLOTL,
         {"use": "kto", "data.path": ["acme/judged"], "data.columns": {"messages": "talk"}, "lora.rank": 32, "lora.alpha": 64.0,
          "lora.base": "nf4", "lora.targets": "all-linear", "method.beta": 0.3, "method.desirable_weight": 0.2, "optimizer": "adamw_8bit",
          "prompts_per_step": 16, "gradient_checkpointing": True, "lr": 2e-4}, ""),
        ("old.sh", SWIFT,
         {"use": "grpo", "model": "modelscope:Acme/Small-7B", "data.path": ["modelscope:Acme/sums"], "data.limit": 500, "lora": None,
          "judge.parts.accuracy.use": "final_answer", "judge.weights": {"accuracy": 1.0, "format": 0.5}, "rollout.n": 16,
          "rollout.temperature": 0.9, "rollout.max_new_tokens": 1024, "prompts_per_step": 8 * 4 * 4 // 16, "method.missing_eos": "keep"},
         "learning_rate"),  # its value is a shell variable that nobody set
        ("verl-rl.sh", VERL,
         {"use": "grpo", "data.path": ["~/sums/train.parquet"], "rollout.prompts": 1024, "prompts_per_step": 256, "rollout.n": 5,
             "lr": 2e-6,
          "rollout.max_new_tokens": 2048, "max_length": 2560, "rollout.engine": "vllm", "method.kl": 0.002, "method.dual_clip": 3.0,
          "weight_decay": 0.01, "schedule": "constant", "epochs": 15, "save_every": 80, "judge.use": "mine.py:score", "lora": None},
         "critic.optim.weight_decay"),
        # its batches count responses, its epochs are passes over a rollout, and its steps whole rollouts
        ("openrlhf.sh", OPENRLHF,
         {"use": "grpo", "data.path": ["acme/sums"], "data.columns": {"prompt": "question"}, "rollout.n": 8, "rollout.prompts": 256,
          "prompts_per_step": 128, "epochs": 2, "method.passes": 3, "method.kl": 0.01, "method.reward_clip": 10.0,
          "judge.use": "acme/judge",
          "save_every": 5 * 2 * 3, "min_lr_ratio": 0.1, "warmup": 0.03, "betas": [0.9, 0.95], "lr": 1e-6}, ""),
        ("unsloth.py", UNSLOTH_ARGUMENTS,
         {"model": "acme/small", "lora.rank": 4, "lora.alpha": 8.0, "lora.targets": ["q_proj"], "lora.base": "nf4", "prompts_per_step": 8,
          "lr": 2e-4, "max_length": 512, "output": "out", "data.path": ["acme/talks"]}, "**more"),
        ("packed.py", PACKED, {"lora.rank": 8, "lora.alpha": 8.0, "lora.targets": ["q_proj", "v_proj"], "prompts_per_step": 8},
            "eval_steps"),
        ("rewards.py", REWARDS, {"judge.weights": {"accuracy_reward": 1.0, "think_format_reward": 0.2}}, ""),
        ("halves.py", HALVES, {"data.path": ["acme/pairs"], "eval_fraction": 0.1, "eval_data": None}, ""),
        ("", "deepspeed --module openrlhf.cli.train_dpo --pretrain acme/small --dataset acme/pairs --save_path out --train_batch_size 256",
         {"use": "dpo", "prompts_per_step": 256, "method.beta": 0.1, "lr": 1e-5, "max_length": 512, "lora": None}, ""),
        ("", "python -m openrlhf.cli.train_kto --pretrain acme/small --dataset a.jsonl --prompt_data b.jsonl", {"data.path": ["a.jsonl"]},
            ""),
        ("", f"python -m openrlhf.cli.train_ppo_ray --pretrain acme/small --reward_pretrain acme/rm --remote_rm_url {SERVER}",
         {"judge.use": SERVER}, "reward_pretrain"),
        ("", "trl dpo --model_name_or_path a/b --dataset_name a/c --output_dir o --max_steps 50 --warmup_steps 5 --warmup_ratio 0.5",
         {"warmup": 0.1}, "warmup_ratio"),
        *(("", command, {"use": "ppo", "prompts_per_step": 256, "rollout.prompts": 256}, "") for command in (
            "python3 -m verl.trainer.main_ppo data.train_batch_size=256 actor_rollout_ref.actor.ppo_mini_batch_size=256",
            "accelerate launch ppo.py --model_name_or_path acme/small --per_device_train_batch_size 256",
        )),
        ("", "python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo data.train_files=a.parquet"  # too long for the name of a file
         + "".join(f" actor_rollout_ref.actor.optim.lr_warmup_steps={steps}" for steps in range(1, 9)), {"use": "grpo"}, ""),
        ("rm.sh", REWARD_OF_OPENRLHF,
         {"use": "reward", "lora.rank": 8, "betas": [0.9, 0.98], "warmup": 0.1, "prompts_per_step": 32, "data.limit": 500, "lr": 2e-5}, ""),
        ("dpo.sh", FUNCTION_AND_LOOP, {"use": "dpo", "method.beta": 0.3, "lr": 3e-6, "output": "out/0.3"}, "TRL dpo"),
        ("sft.sh", CONFIG_IN_THE_SCRIPT, {"model": "acme/small", "lora": None, "lr": 3e-6, "epochs": 2, "prompts_per_step": 16}, ""),
        ("case.sh", CASES, {"prompts_per_step": 8, "output": "out/small", "epochs": 4, "model": "/models/acme/small"}, ""),
        ("verl.sh", VERL_SFT,
         {"use": "sft", "prompts_per_step": 64, "lr": 1e-4, "epochs": 4, "lora.rank": 32, "data.path": ["~/a.parquet"]},
         "trainer.default_local_dir"),
        ("dpo_argument.json", PADDLE_DPO,
         {"use": "ipo", "data.path": ["./data/train.jsonl"], "eval_data.path": ["./data/dev.jsonl"], "prompts_per_step": 8, "warmup": 0.1,
          "eval_every": 50, "max_length": 4096, "gradient_checkpointing": True, "method.beta": 0.3, "lora.rank": 64, "lora.alpha": 128.0,
          "schedule": "linear", "seed": 42, "lr": 1e-6, "max_steps": 100}, "tensor_parallel_degree"),
        ("grpo_argument.yaml", PADDLE_RL,
         {"use": "grpo", "judge.use": "acme/judge", "rollout.n": 4, "rollout.prompts": 64, "prompts_per_step": 16, "method.passes": 2,
          "method.kl": 0.002, "method.clip": 0.1, "method.clip_high": 0.3, "rollout.max_new_tokens": 4096, "max_length": 4608,
          "min_lr_ratio": 0.1, "epochs": 6, "data.columns": {"prompt": "src.0", "reference_answer": "tgt.0"}}, "use_fused_rms_norm"),
        ("run.sh", PADDLE_LAUNCH.replace("\n", ""),
         {"use": "sft", "prompts_per_step": 8, "lora.rank": 8, "lr": 3e-5, "max_length": 2048, "epochs": 3,
          "data.path": ["./data/train.json"]}, "src_length"),
        ("ppo.sh", OPENRLHF_RL.replace("\n", ""),
         {"use": "rloo", "rollout.prompts": 64, "prompts_per_step": 16, "method.kl": 1e-3, "method.clip": 0.2, "method.clip_high": 0.27,
          "rollout.max_new_tokens": 300, "epochs": 3, "judge.use": "acme/judge", "method.reward_clip": 5.0}, "critic.adam.lr"),
        ("v1.yaml", LLAMAFACTORY_1,
         {"use": "sft", "lora.rank": 4, "lora.alpha": 12.0, "lora.targets": "all-linear", "lora.base": "nf4", "max_length": 3000,
          "prompts_per_step": 2, "lr": 2e-5, "max_steps": 10}, ""),
        ("one-at-a-time.yml", AXOLOTL.replace("micro_batch_size: 2\n", ""), {"prompts_per_step": 8}, ""),
        ("other-reference.yaml", LLAMAFACTORY.replace("pref_loss: simpo", "ref_model: acme/other"), {"reference": "acme/other"}, ""),
        ("cpt.py", UNSLOTH, {"use": "sft", "model": "acme/small", "lr": 5e-5, "epochs": 2, "output": "out"}, "embedding_learning_rate"),
    ],
)  # fmt: skip
def test_it_stands_in_the_new_config(
    name: str, text: str, wanted: dict[str, object], named: str, tmp_path: Path
) -> None:
    made = converted(tmp_path, name, text, "sft" if name == "v1.yaml" else None)
    assert picked(loaded(made, tmp_path), wanted) == wanted
    assert named in " ".join([*made.left, *(one for names in made.left.values() for one in names)])


DEEPSPEED_CHAT = """
ZERO_STAGE=$2
deepspeed main.py --data_path Dahoas/rm-static --data_split 2,4,4 --model_name_or_path acme/small --per_device_train_batch_size 4 \\
  --max_seq_len 512 --learning_rate 1e-4 --num_train_epochs 2 --zero_stage $ZERO_STAGE --deepspeed --output_dir out
"""
COLOSSALAI = """
colossalai run --nproc_per_node 4 train_dpo.py --pretrain acme/small --plugin zero2 --dataset a b --batch_size 4 --max_epochs 1 \\
  --accumulation_steps 4 --lr 1e-6 --beta 0.1 --save_dir out --use_grad_checkpoint
"""
PPO_OF_DEEPSPEED_CHAT = (
    "deepspeed main.py --actor_model_name_or_path acme/small --critic_model_name_or_path acme/reward --output_dir out"
)
UNMARKED_COLOSSALAI = "colossalai run --nproc_per_node 4 train_dpo.py --pretrain acme/small --dataset a --lr 1e-6"
TRLX = "train: {seq_length: 1024, epochs: 100}\nmodel: {model_path: acme/small}\nmethod: {name: PPOConfig, ppo_epochs: 4}\n"
FASTCHAT = "torchrun --nproc_per_node=4 fastchat/train/train_mem.py --model_name_or_path acme/small --data_path a.json --lazy_preprocess True"


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("a.sh", DEEPSPEED_CHAT, "DeepSpeed-Chat"),
        ("a.sh", COLOSSALAI, "ColossalAI"),
        ("a.sh", PPO_OF_DEEPSPEED_CHAT, "DeepSpeed-Chat"),
        ("a.sh", UNMARKED_COLOSSALAI, "ColossalAI"),
        ("a.sh", FASTCHAT, "FastChat"),
        ("a.yaml", TRLX, "of no known tool"),
        ("a.json", '{"lr": 1e-5, "epochs": 3, "model_name": "acme/small"}', "of no known tool"),
        (
            "ptq_argument.json",
            '{"model_name_or_path": "a", "dataset_name_or_path": "b", "do_ptq": true, "src_length": 9}',
            "do_ptq",
        ),
        (
            "pt_argument.json",
            '{"model_name_or_path": "a", "dataset_name_or_path": "b", "prefix_tuning": true, "src_length": 9}',
            "prefix_tuning",
        ),
        (
            "a.sh",
            "swift sft --model a/b --dataset c/d --task_type embedding --loss_type cosine_similarity",
            "embedding",
        ),
        ("a.sh", "swift rlhf --rlhf_type gkd --model a/b --dataset c/d", "gkd"),
        ("a.sh", "python examples/scripts/nash_md.py --model_name_or_path a/b --dataset_name c/d", "nash_md"),
        (
            "a.sh",
            "python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo actor_rollout_ref.actor.policy_loss.loss_mode=clip_cov",
            "clip_cov",
        ),
        (
            "a.sh",
            "python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo distillation.enabled=True",
            "distillation",
        ),
    ],
)
def test_what_is_no_training_of_a_known_tool_is_refused(name: str, text: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=words):
        converted(tmp_path, name, text)


def test_every_setting_has_one_fate(tmp_path: Path) -> None:
    made = converted(tmp_path, "grpo_argument.yaml", PADDLE_RL)
    written = {line.partition(":")[0] for line in PADDLE_RL.strip().splitlines()}
    named = [name for names in made.left.values() for name in names]
    assert sorted([*made.carried, *made.same, *named]) == sorted(written)


def test_a_choice_that_only_a_run_can_make_is_named(tmp_path: Path) -> None:
    script = """
if [ -f big.txt ]; then RATE=1e-6; EPOCHS=2; else RATE=1e-5; EPOCHS=2; fi
trl sft --model_name_or_path acme/small --dataset_name acme/talks --output_dir out --learning_rate $RATE --num_train_epochs $EPOCHS
"""
    made = converted(tmp_path, "a.sh", script)
    assert loaded(made, tmp_path)["epochs"] == 2
    assert ["learning_rate"] in made.left.values()


def test_a_value_that_the_source_states_is_written_even_if_it_is_our_default(tmp_path: Path) -> None:
    source = tmp_path / "old.yaml"
    source.write_text(LLAMAFACTORY.replace("lora_rank: 4", "lora_rank: 16"))
    assert "  rank: 16" in convert_config(str(source)).yaml


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("python -m openrlhf.cli.train_ppo_ray --eps_clip_low_high 0.2", "eps_clip_low_high=0.2"),
        ("python -m openrlhf.cli.train_ppo_ray --init_kl_coef small", "init_kl_coef=small"),
        ("trl grpo --num_generations 0", "num_generations must be at least 1"),
    ],
)
def test_a_value_of_the_wrong_kind_is_a_user_error_that_names_it(command, named):
    with pytest.raises(UserError, match=named):
        convert_config(command)
