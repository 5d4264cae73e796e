# Every target sets up what it needs (scripts/setup): Python packages into .venv, Debian packages when root.
.PHONY: setup demo test quick golden check compiled lab-long lab-chaos lab-machines sim bench docs recording package release image
PYTEST = .venv/bin/python -m pytest

# The tests start thousands of Python processes, and none is to compile all modules anew.
unexport PYTHONDONTWRITEBYTECODE

setup:
	@scripts/setup

demo:
	@scripts/setup demo
	@.venv/bin/meshd demo

# In three processes, also on two cores: the laboratory mostly waits, the simulator mostly computes.
test: setup
	@$(MAKE) --no-print-directory -j 2 check compiled
	$(PYTEST) -n 3 --dist loadfile --durations=30 -m "not lab_long and not machines"

# The unit tests that neither wait for sockets and processes nor search through seeds.
QUICK = $(addprefix tests/,advice cli config daemon domain explain ledger node observe status \
	k3s/client k3s/datadir k3s/failover k3s/handover k3s/launch k3s/maintenance k3s/membership k3s/reconcile k3s/upgrade)
quick: check
	$(PYTEST) -q -n 3 --dist loadfile -m "not lab and not lab_long" $(QUICK)

# Rewrites the golden files and the generated pages. Read the diff afterwards.
golden: setup
	MESHD_REWRITE=1 $(PYTEST) -n 3 --dist loadfile --snapshot-update -m "not lab_long" $$(git grep -lwE 'golden|MESHD_REWRITE' 'tests/*/test_*.py')

check: setup
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports

# Pytest compiles each test module once, beside mypy, and not in each process.
compiled: setup
	@$(PYTEST) --collect-only -qq >/dev/null 2>&1 || true

lab-long:
	@scripts/setup package
	@scripts/setup page
	@scripts/setup firewalls
	@scripts/setup homes
	$(PYTEST) -m "lab or lab_long" --timeout 3600

CYCLES ?= 100
SEED ?= 1
lab-chaos: setup
	@.venv/bin/python -m simulations.lab chaos --cycles $(CYCLES) --seed $(SEED)

# Each scenario says what it does. More power cuts, from another seed: make lab-machines CUTS=20 SEED=7
# On a busy machine slow their clocks more, such as with PACE=0.1.
CUTS ?= 1
PACE ?=
lab-machines:
	@scripts/setup package
	@scripts/setup machines
	CUTS=$(CUTS) SEED=$(SEED) PACE=$(PACE) $(PYTEST) -s -m machines --timeout 14400 tests/machines

SEEDS ?= 2000
sim: setup
	@.venv/bin/python -m simulations.model --seeds $(SEEDS)
	@.venv/bin/python -m tests.model.report
	@.venv/bin/python -m simulations.failover --seeds $(SEEDS)
	@.venv/bin/python -m simulations.maintenance --seeds $(SEEDS)
	@.venv/bin/python -m simulations.adoption --seeds $(SEEDS)

# For a part of it: make bench BENCH="--nodes 30 --part idle"
BENCH ?=
bench: setup
	@.venv/bin/python -m simulations.lab bench $(BENCH)

docs: setup
	@.venv/bin/python -m pytest -q tests/project/test_docs.py

# Takes the demo once, and draws it for README.md.
recording: setup
	@.venv/bin/python -m simulations.lab.tour.recording docs/demo.svg

# Into dist/. For one architecture: make package ARCH=amd64
ARCH ?= amd64 arm64
package:
	@scripts/setup build
	@.venv/bin/python packaging/build.py $(ARCH)

# The packages of a commit, with dist/ as an apt repository. KEY names the GnuPG key that signs it.
release:
	@scripts/setup build
	@.venv/bin/python packaging/build.py --release --key="$(KEY)" $(ARCH)

# The server of a fleet as a container image, made from the package, and its manifest. No daemon is needed.
image: package
	@.venv/bin/python packaging/image.py $(ARCH)
