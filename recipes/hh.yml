# The RLHF pipeline on Anthropic's HH data: SFT, a reward model, then DPO, PPO and best-of-N. Many hours on two CPU cores.
#   preftune run recipes/hh.yml
# With local files, which must not share pairs: preftune run recipes/hh.yml --set inputs.pairs=train.jsonl --set inputs.judge_pairs=other.jsonl
# The policies are scored by a judge that none of them was trained against: another architecture, trained on other pairs.
# Each `*_vs_sft` folder has the length-controlled win rate and the answers. `curve/index.html` plots reward against KL.
# The data contains offensive text. This recipe has been run only with tiny random models, and its settings are not tuned.

output: runs/hh
inputs:
  pairs: Anthropic/hh-rlhf
  judge_pairs: Anthropic/hh-rlhf:test
  model: smollm2
  judge_model: answerdotai/ModernBERT-base
shared:  # settings for all training stages
  data: {path: "input:pairs", limit: 1600}
  eval_fraction: 0.15  # the same prompts in every stage
  max_length: 384
  tokens_per_microbatch: 1024
stages:
  sft: {model: "input:model", lora: {rank: 16}, ability_test: true}
  reward: {model: stage:sft, method: {normalise: all, debias_length: true}}
  judge:
    use: reward
    model: input:judge_model
    data: {path: "input:judge_pairs", limit: 1600}
  judge_accuracy: preftune evaluate stage:judge input:pairs --limit 600 --output stage:judge_accuracy/metrics.json
  dpo: {model: stage:sft, lora: {rank: 16}, lr: 1e-4, save_every: 20, keep_checkpoints: 9, ability_test: true}
  ppo:
    model: stage:sft
    judge: stage:reward
    lora: {rank: 16}
    lr: 1e-4
    max_steps: 60
    rollout: {n: 2, prompts: 16, max_new_tokens: 96}
    save_every: 15
    keep_checkpoints: 9
    ability_test: true
  bon:
    model: stage:sft
    judge: stage:reward
    lora: {rank: 16}
    rollout: {n: 8, prompts: 400, max_new_tokens: 96}
    ability_test: true
  dpo_vs_sft: preftune compare stage:dpo/ --prompts held-out --judge stage:judge --max-new-tokens 96 --output stage:dpo_vs_sft/
  ppo_vs_sft: preftune compare stage:ppo/ --prompts held-out --judge stage:judge --max-new-tokens 96 --output stage:ppo_vs_sft/
  bon_vs_sft: preftune compare stage:bon/ --prompts held-out --judge stage:judge --max-new-tokens 96 --output stage:bon_vs_sft/
  curve: preftune overoptimisation stage:ppo/ --beside stage:dpo/ --gold stage:judge --output stage:curve/index.html
