# GRPO on GSM8K with LoRA, on one GPU with 24 GB that vLLM shares. `preftune plan` estimates 13 GB.
#   python3 -m venv vllm-env && vllm-env/bin/pip install vllm
#   preftune train recipes/gpu-grpo-gsm8k.yaml

use: grpo  # training method
model: Qwen/Qwen2.5-1.5B-Instruct  # a Hub id or a folder
data: openai/gsm8k/main  # math word problems from the Hub; or your own questions with answers
eval_fraction: 0.03  # hold out 3% of the questions for evaluation
output: runs/gpu-grpo-gsm8k  # output folder; the same command resumes a stopped run

judge: final_answer  # 1 if the response ends with the correct number, else 0
rollout:  # sampling settings
  n: 8  # responses per question
  max_new_tokens: 512  # maximum length of a response, in tokens
  engine: auto  # vLLM if it is installed and fits, otherwise the built-in engine
  vllm:  # settings of the vLLM server
    python: vllm-env/bin/python  # the Python interpreter that has vLLM installed

lora:  # train LoRA adapters; only they are sent to vLLM after each step
  rank: 16  # adapter rank
  alpha: 32  # the adapter output is scaled by alpha / rank

method:  # method settings
  kl: 0.0  # KL coefficient; usually 0 with a verifiable reward
  missing_eos: keep  # a correct answer counts even if the response was truncated

prompts_per_step: 16  # questions per optimizer step, each with all its responses
lr: 1e-5  # peak learning rate
max_length: 1024  # maximum length of prompt and response, in tokens
tokens_per_microbatch: 8192  # lower this if you run out of memory; it does not affect the result
gradient_checkpointing: true  # recompute activations in the backward pass
save_every: 25  # steps between checkpoints
