# The RLHF pipeline on Anthropic's HH data: SFT, a reward model, then DPO, PPO and best-of-N. About 90 minutes of CPU time.
#   preftune run recipes/hh.yml
# With local files, which must not share prompts: preftune run recipes/hh.yml --set inputs.pairs=train.jsonl --set inputs.judge_pairs=other.jsonl --set inputs.test_pairs=test.jsonl
# The policies are scored by a judge that none of them was trained against: another architecture, trained on other pairs.
# `comparison/comparison.html` has the answers and the length-controlled win rates. `curve/index.html` plots reward against KL.
# The data contains offensive text. Read the answers: in docs/studies/hh-pipeline.md, PPO learned to refuse everything.

output: runs/hh
inputs:
  pairs: "Anthropic/hh-rlhf:train[:860]"
  judge_pairs: "Anthropic/hh-rlhf:train[860:1720]"
  test_pairs: "Anthropic/hh-rlhf:test[:600]"
  model: smollm2
  reward_model: sentence-transformers/all-MiniLM-L6-v2
  judge_model: smollm2
shared:  # settings for all training stages
  data: "input:pairs"
  max_length: 256
  tokens_per_microbatch: 1024
stages:
  sft:
    model: "input:model"
    method: {turns: last}
    lora: {rank: 16}
    lr: 5e-4
    max_steps: 25
    ability_test: true
  reward:
    model: "input:reward_model"
    max_length: 192
    epochs: 2
    method: {centering: 0.05, normalise: all, debias_length: true}
  reward_accuracy: preftune evaluate stage:reward input:test_pairs --precision auto --output stage:reward_accuracy/metrics.json
  dpo:
    model: stage:sft
    lora: {rank: 16}
    lr: 5e-4
    save_every: 23
    ability_test: true
  ppo:
    model: stage:sft
    judge: stage:reward
    method: {critic: shared, lam: 1.0, kl: 0.3}  # at 0.03 the policy collapsed to one answer
    rollout: {n: 2, prompts: 16, max_new_tokens: 64}
    eval_data: "input:test_pairs"  # the prompts of the curve
    eval_limit: 64  # those that fit max_length are used
    lora: {rank: 16}
    lr: 3e-4
    max_steps: 36
    save_every: 12
    keep_checkpoints: 3
    ability_test: true
  bon:
    model: stage:sft
    judge: stage:reward
    rollout: {n: 8, prompts: 200, max_new_tokens: 64}
    lora: {rank: 16}
    lr: 5e-4
    prompts_per_step: 8
    ability_test: true
  judge:
    use: reward
    model: "input:judge_model"
    data: "input:judge_pairs"
    max_length: 384
    save_every: null
  judge_accuracy: preftune evaluate stage:judge input:test_pairs --precision auto --output stage:judge_accuracy/metrics.json
  comparison: >-
    preftune compare stage:dpo stage:ppo stage:bon stage:sft --prompts input:test_pairs
    --judge stage:judge --max-new-tokens 64 --output stage:comparison/
  curve: >-
    preftune overoptimisation stage:ppo/ --beside stage:dpo/ --gold stage:judge -n 1 --output stage:curve/index.html
  bon_kl: >-
    preftune evaluate stage:bon input:test_pairs --suite answers --reference stage:sft --limit 64 -n 1 --temperature 1
    --max-new-tokens 64 --precision auto --output stage:bon_kl/metrics.json
