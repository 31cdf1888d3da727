# A 4B reward model with LoRA, on one GPU with 24 GB. `preftune plan` estimates 12 GB.
#   preftune train recipes/gpu-reward.yaml

use: reward  # training method
model: Qwen/Qwen3-4B-Instruct-2507  # a Hub id or a folder
data: trl-lib/ultrafeedback_binarized  # preference pairs from the Hub; or your own file
eval_fraction: 0.02  # hold out 2% of the prompts for evaluation
output: runs/gpu-reward  # output folder; the same command resumes a stopped run

lora:  # train LoRA adapters and the new head instead of all weights
  rank: 16  # adapter rank
  alpha: 32  # the adapter output is scaled by alpha / rank

method:  # method settings
  centering: 0.01  # keeps the scores near 0

prompts_per_step: 32  # pairs per optimizer step
lr: 1e-4  # peak learning rate
max_length: 2048  # maximum length of prompt and response, in tokens
tokens_per_microbatch: 8192  # lower this if you run out of memory; it does not affect the result
gradient_checkpointing: true  # recompute activations in the backward pass
save_every: 100  # steps between checkpoints
