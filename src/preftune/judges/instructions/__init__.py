"""Verifiable instruction following: IFEval's checkers, a reward built on them, and a generator of training prompts."""
