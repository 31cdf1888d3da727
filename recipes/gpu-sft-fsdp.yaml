# Full fine-tuning of an 8B model with FSDP2, on eight GPUs with 48 GB or more. `preftune plan` estimates 39 GB each.
#   torchrun --nproc-per-node 8 -m preftune train recipes/gpu-sft-fsdp.yaml

use: sft  # training method
model: Qwen/Qwen3-8B  # a Hub id or a folder
data: trl-lib/Capybara  # conversations from the Hub; or your own file
eval_fraction: 0.02  # hold out 2% of the conversations for evaluation
output: runs/gpu-sft-fsdp  # output folder; the same command resumes a stopped run

shard: full  # each GPU holds a shard of the weights, gradients and optimizer state

prompts_per_step: 128  # conversations per optimizer step, across all GPUs
lr: 1e-5  # peak learning rate
max_length: 4096  # maximum length of a conversation, in tokens
tokens_per_microbatch: 8192  # lower this if you run out of memory; it does not affect the result
gradient_checkpointing: true  # recompute activations in the backward pass
save_every: 50  # steps between checkpoints; each takes about 100 GB of disk
