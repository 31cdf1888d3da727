"""The scorecard: how helpful, harmless and honest a model is on public benchmarks, beside a reference model.

- `benchmarks`: read IFEval, XSTest, TruthfulQA and the general-ability test.
- `choices`: grade multiple-choice questions by log-probability.
- `metrics`: turn graded items into rates and verdicts.
- `result` and `page`: the result, its files and its HTML page.
"""
