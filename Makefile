# openMosix in userspace.  Each target but `deb` brings the machine into shape first (`env`), which takes a moment when nothing is missing.

PYTHON := .venv/bin/python
PART   :=
ARGS   :=
STALLS :=

.DEFAULT_GOAL := help
.PHONY: help env demo test soak bench economy lint deb

help: ## this list
	@awk -F ':.*## ' '/^[a-z]+:.*## / {printf "  make %-7s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

env: ## packages, virtual environment, compiled helpers, a CRIU that suits this kernel
	@sh tools/omdev/setup/bootstrap.sh

demo: env ## watch real programs move from a busy node to idle ones, and finish as if they had stayed (2 minutes)
	@$(PYTHON) -m omdev.demo

test: ## the tests; PART=unit|kernel|cluster|faults, or ARGS= for pytest; PART=thorough: more of them; PART=machines: on virtual machines
	@sh tools/omdev/setup/bootstrap.sh test $(filter machines thorough,$(PART))
	@$(if $(STALLS),PYTHONPATH="$(CURDIR)/tests/support/stalls") $(if $(filter-out thorough,$(PART))$(ARGS),$(PYTHON) -m pytest $(if $(filter thorough,$(PART)),-m thorough,$(if $(PART),tests/$(PART))) $(ARGS),tests/all.sh $(PYTHON) $(PART))

soak: env ## the slowest tests: many moves, large simulations, hostile input; PART= and ARGS= as above
	@sh tools/omdev/setup/bootstrap.sh test soak
	@$(PYTHON) -m pytest -m long $(if $(PART),tests/$(PART)) $(ARGS)

bench: env ## measure pauses, moves and start-up, beside runc and plain CRIU
	@sh tools/omdev/setup/bootstrap.sh bench
	@$(PYTHON) -m omdev.bench

economy: env ## simulate the economy on 32 seeds and write docs/internals/economy-figures.md (half an hour; goes on where it was)
	@$(PYTHON) -m omdev.sim

lint: env ## ruff and mypy
	@$(PYTHON) -m ruff check .
	@$(PYTHON) -m mypy

deb: ## the Debian package, into dist/ or INTO=; PYTHON3= names another interpreter; needs gcc, libc6-dev and libssl-dev, no root
	@python=$(or $(PYTHON3),$$(sh tools/omdev/setup/find_python.sh)) && PYTHONPATH=.:daemon:tools "$$python" -m omdev.package $(INTO)
