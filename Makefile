# Everything a newcomer or CI needs: Python >= 3.11 and make.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed

.PHONY: help setup quickstart demo test test-all test-bf16 translations lint format docs site bench soak clean

help: ## Show what can be made
	@grep -hE '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

setup: $(STAMP) ## Make .venv and install pinned dependencies

$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "Preftune needs Python 3.11 or newer; set PYTHON=/path/to/python"; exit 2; }
	@test -x $(BIN)/python && $(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt hatchling editables setuptools wheel
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt --no-build-isolation -e '.[app,cluster,images,fast,memory,trackers,dev]'
	@touch $(STAMP)

quickstart: $(STAMP) ## SFT, reward model, DPO and evaluation on a small model and bundled data, with a report
	$(BIN)/preftune quickstart

demo: $(STAMP) ## Open the feedback app with bundled responses and simulated annotators
	$(BIN)/preftune feedback demo

TEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder

test: $(STAMP) ## Run the tests that notice most bugs, quickly
	$(TEST) -m "not slow and not long and not translations"

test-all: test ## Run these, and those that take longer
	$(TEST) -m "long and not slow"

test-bf16: $(STAMP) ## Run the precision-sensitive tests with `precision=auto` meaning bf16, on any processor
	PREFTUNE_PRECISION=bf16 $(TEST) -m "precision_sensitive and not slow"

translations: $(STAMP) ## List the Chinese pages and messages that are missing or out of date
	$(BIN)/python -m pytest -m translations tests/test_docs.py tests/test_language.py

lint: $(STAMP) ## Style, types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

format: $(STAMP) ## Put the code in its usual form
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: $(STAMP) ## Write the generated parts of README and docs
	$(BIN)/python -m docs.generate

site: $(STAMP) ## Write the manual as a site to site/
	$(BIN)/python -m mkdocs build --strict

bench: $(STAMP) ## Time and memory beside TRL and plain transformers, in the same run (hours)
	$(BIN)/python -m benchmarks.dpo
	$(BIN)/python -m benchmarks.dpo --long-prompts
	$(BIN)/python -m benchmarks.dpo --method reward
	$(BIN)/python -m benchmarks.kwise
	$(BIN)/python -m benchmarks.rollout
	$(BIN)/python -m benchmarks.grpo
	$(BIN)/python -m benchmarks.grpo --long-prompts
	$(BIN)/python -m benchmarks.grpo --method ppo

soak: $(STAMP) ## Kill runs and the app at random moments, and check that nothing is lost (minutes)
	$(BIN)/python -m tests.training.soak
	$(BIN)/python -m tests.app.soak
	$(BIN)/python -m pytest -m "slow or hypothesis" --hypothesis-profile=thorough

clean: ## Remove .venv and caches
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache .hypothesis
