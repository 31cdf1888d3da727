# DPO of an 8B model with QLoRA, on one GPU with 24 GB. `preftune plan` estimates 11 GB.
#   pip install 'preftune[memory]'
#   preftune train recipes/gpu-dpo-qlora.yaml

use: dpo  # training method
model: Qwen/Qwen3-8B  # a Hub id or a folder
data: trl-lib/ultrafeedback_binarized  # preference pairs from the Hub; or your own file
eval_fraction: 0.01  # hold out 1% of the prompts for evaluation
output: runs/gpu-dpo-qlora  # output folder; the same command resumes a stopped run

lora:  # train LoRA adapters; the model without them is the reference
  rank: 16  # adapter rank
  alpha: 32  # the adapter output is scaled by alpha / rank
  base: nf4  # keep the frozen weights in 4 bits

method:  # method settings
  beta: 0.1  # higher values keep the policy closer to the reference

prompts_per_step: 32  # pairs per optimizer step
lr: 1e-5  # peak learning rate
max_length: 2048  # maximum length of prompt and response, in tokens
tokens_per_microbatch: 4096  # lower this if you run out of memory; it does not affect the result
gradient_checkpointing: true  # recompute activations in the backward pass
save_every: 100  # steps between checkpoints
