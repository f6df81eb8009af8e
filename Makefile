# make demo    the ensemble at work, on this machine
# make test    the tests of what the README promises, in a few minutes
# make client  one archive with which a proxy runs in a bare Python, without Ray; with your own OBJECTS="module.Class"
# make server  one archive with which the `concoord` command runs where there is only Ray
# The rest is for work on the package itself. PYTHON chooses the interpreter: make test PYTHON=python3.12

# The newest Python for which Ray has a build, if it is installed.
NEWEST := python$(shell cat .python-version)
PYTHON ?= $(shell $(NEWEST) -c '' 2>/dev/null && echo $(NEWEST) || echo python3)
VENV   ?= .venv
BIN    := $(VENV)/bin

# Two stamps: the demo needs only what the package needs, everything else needs the tools too.
# Both are newer than pyproject.toml and constraints.txt, so that a changed dependency is installed.
RUNTIME := $(VENV)/.runtime
DEV     := $(VENV)/.dev

# The versions that the tests passed with, of the build backend too: for that, old and new pip read different variables.
PINNED := PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt
PIP    := $(BIN)/python -m pip install --quiet --disable-pip-version-check

# Keeps a Ray of one node on 127.0.0.1.
LOOPBACK := RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0

# Without compiled modules every process of an ensemble would compile them anew: a quarter of a second each.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup demo client server test test-all lint coverage mutants bench sim docs dist examples libraries kubernetes versions constraints clean

help:
	@sed -n 's/^# \(make .*\)/\1/p' Makefile
	@echo "make setup | test-all | lint | coverage | mutants | bench | sim | docs | dist | examples | libraries | kubernetes | versions | constraints | clean"

setup: $(DEV)

demo: $(RUNTIME)
	$(BIN)/python -m concoord_ray.demo

client server: $(RUNTIME)
	@$(BIN)/concoord bundle $@ $(OBJECTS)

# What a bare `pytest` runs (tests/conftest.py), on two cores. To run others: make test TESTS=tests/runtime/coroutines
test: $(DEV)
	$(LOOPBACK) CONCOORD_SIM_SEEDS=12 $(BIN)/python -m pytest -m "not weekly" -n 2 --dist loadgroup $(TESTS) $(ARGS)

# With fresh examples and seeds. pytest prints the seed, and CONCOORD_TEST_SEED repeats a run.
test-all: $(DEV)
	CONCOORD_TEST_SEED=$${CONCOORD_TEST_SEED:-fresh} tests/isolated.sh $(BIN)/python -m pytest --all $(ARGS)

# In an environment of their own: with Ray's libraries installed, every node of the other tests would start more slowly.
examples:
	$(PYTHON) -m venv $(VENV)/examples
	$(PINNED) $(VENV)/examples/bin/python -m pip install --quiet --disable-pip-version-check '.[archive,examples]' pytest-timeout
	$(LOOPBACK) HOME=$(abspath $(VENV))/examples $(VENV)/examples/bin/python -m pytest --noconftest tests/examples $(ARGS)

# In an environment of their own too. It runs tests/libraries and the other files that name a library, and allows no skips.
LIBRARIES := torch==2.16.0 --requirement tests/libraries/requirements.txt
libraries:
	$(PYTHON) -m venv $(VENV)/libraries
	$(PINNED) $(VENV)/libraries/bin/python -m pip install --quiet --disable-pip-version-check --editable '.[test]' $(LIBRARIES)
	$(VENV)/libraries/bin/python -m pip install --quiet --disable-pip-version-check --requirement tests/libraries/tools.txt
	tests/isolated.sh $(VENV)/libraries/bin/python -m pytest --no-skips $(ARGS) tests/libraries \
	  $$(grep -rlE --exclude-dir=libraries --include='test_*.py' '"(torch|pyarrow|polars|scipy|sklearn|grpc)"|cls\.needs' tests)

# Only the command line may name the cluster: a variable in the environment could be meant for something else.
KUBERNETES := CONTEXT NAMESPACE IMAGE NEW_IMAGE KEEP
kubernetes: $(DEV)
	@echo "These tests drain nodes, so they need a disposable cluster. See deploy/kuberay/README.md."
	$(foreach name,$(KUBERNETES),TRIAL_$(name)='$(if $(filter command,$(origin $(name))),$($(name)))') \
	  $(BIN)/python -m pytest --noconftest --exitfirst --verbose tests/deploy/on_kubernetes.py $(ARGS)

docs: $(DEV)
	$(BIN)/mkdocs build --strict

# The wheel is built from the sdist, which shows that the sdist is complete.
dist:
	$(PYTHON) -m venv $(VENV)/dist
	$(VENV)/dist/bin/python -m pip install --quiet --disable-pip-version-check build twine
	$(subst constraints.txt,$(CURDIR)/constraints.txt,$(PINNED)) $(VENV)/dist/bin/python -m build
	$(VENV)/dist/bin/twine check --strict dist/*.tar.gz dist/*-py3-none-any.whl

lint: $(DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/pydoclint concoord_ray
	$(BIN)/mypy
	$(BIN)/lint-imports --config import-contracts.toml

coverage: $(DEV)
	$(PINNED) $(PIP) --editable '.[mutants]'
	$(BIN)/coverage erase
	$(LOOPBACK) CONCOORD_SIM_SEEDS=12 $(BIN)/coverage run -m pytest --all -p tests.support.coverage_plugin \
	  -m "not (ray or weekly)" --ignore tests/sim -n 2 --dist loadgroup $(ARGS); \
	  status=$$?; $(BIN)/coverage combine --quiet && $(BIN)/coverage report && exit $$status

mutants: $(DEV)
	$(PINNED) $(PIP) --editable '.[mutants]'
	$(LOOPBACK) $(BIN)/python -m tests.mutation $(ARGS)

bench: $(DEV)
	$(PINNED) $(PIP) --editable '.[bench]'
	$(BIN)/python -m tests.bench $(ARGS)

sim: $(DEV)
	$(BIN)/python -m tests.sim $(ARGS)

versions: $(DEV)
	$(BIN)/python -m tests.versions $(ARGS)

# Takes the newest of everything. Run the tests before you commit what comes of it.
constraints: | $(BIN)/python
	$(PIP) uv
	$(BIN)/uv pip compile --quiet --universal --upgrade --python-version 3.10 --all-extras --no-annotate \
	  --custom-compile-command "make constraints" --output-file constraints.txt pyproject.toml tests/libraries/requirements.txt

clean:
	rm -rf $(VENV) .tox build dist .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .grimp_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(BIN)/python:
	@$(PYTHON) -c 'import sys; v = sys.version_info[:2]; sys.exit(None if (3, 10) <= v <= (3, 14) else \
	  "%s is Python %d.%d; concoord_ray needs 3.10 to 3.14, as Ray does. Name one: make PYTHON=python3.14" % ((sys.executable,) + v))'
	$(PYTHON) -m venv $(VENV)

# Editable: what is in the tree is what runs, in this process and in the workers that Ray starts.
$(RUNTIME): pyproject.toml constraints.txt | $(BIN)/python
	$(PINNED) $(PIP) --editable '.[dns]'
	@touch $@

# The plugin for pytest is the one file that is installed as a copy.
$(DEV): pyproject.toml constraints.txt concoord_ray/pytest_plugin.py | $(BIN)/python
	$(PINNED) $(PIP) --editable '.[dev]'
	@touch $@ $(RUNTIME)
