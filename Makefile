# Every target sets up what it needs: Python >= 3.14, a C compiler and the package registries.
PYTHON ?= python3
VENV := .venv
PY := $(VENV)/bin/python
# The exact versions of all tools, so that a new release of one cannot break a build or a test.
CONSTRAINTS = constraints.txt
PINNED = $(if $(CONSTRAINTS),--constraint $(CONSTRAINTS))
PIP_INSTALL = -m pip install --quiet $(PINNED)
STEP = PYTHONUNBUFFERED=1 $(PYTHON) .ci/step.py
INSTALL = $(STEP) 'Installing pip' $(PY) $(PIP_INSTALL) --upgrade pip \
	&& $(STEP) 'Building engine and installing it in $(VENV), which takes about two minutes' \
	$(PY) -m pip install --verbose $(PINNED) $(if $(CONSTRAINTS),--build-constraint $(CONSTRAINTS)) --editable '.[build]' \
	&& ln -sf "$(CURDIR)/.ci/editable_finder.py" $(VENV)/lib/*/site-packages/__editable___engine_*_finder.py
REBUILD = $(STEP) 'Building the kernels that have changed' $(PY) setup.py build_ext --inplace
TEXTS ?= texts
OUT ?= out/words.csv
WORKERS ?= $(shell getconf _NPROCESSORS_ONLN)
# Tests start thousands of processes, which take three times as long to start without bytecode files.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: wordcount test test-setup test-all wheel wheels sdist release check-workflows references docs lint newest lowest compat bench figures screenshots soak soak-status fuzz lab kernels clean help

help:  ## list the targets
	@{ sed -nE 's/^([a-z-]+):.*## /\1	/p' Makefile; $(PYTHON) tests/shared/suites.py; } | expand -t 24

# What an installation is made of. When only kernels changed, only they are built again.
$(VENV)/.ready: pyproject.toml setup.py $(CONSTRAINTS) ext/*/* $(shell cat ext/typed/modules.txt)
	@$(PYTHON) .ci/prerequisites.py
	@test -x $(PY) || $(STEP) 'Creating the virtual environment $(VENV)' $(PYTHON) -m venv $(VENV)
	@$(if $(filter-out ext/% engine/%,$?),$(INSTALL),$(REBUILD))
	@touch $@

# Extras of pyproject.toml, for the targets that need them: Spark, Arrow and an S3 server take a
# gigabyte. Few of their modules are ever imported, so none is compiled beforehand.
$(VENV)/.tools: EXTRAS = test lint
$(VENV)/.text: EXTRAS = text
$(VENV)/.extras: EXTRAS = test-extras
$(VENV)/.docs: EXTRAS = docs
$(VENV)/.extras $(VENV)/.docs: | $(VENV)/.tools
$(VENV)/.tools $(VENV)/.text $(VENV)/.extras $(VENV)/.docs: pyproject.toml $(CONSTRAINTS) | $(VENV)/.ready
	@$(PY) -c 'import sys, tomllib; extras = tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]; print(*(line for name in sys.argv[1:] for line in extras[name]), sep="\n")' $(EXTRAS) > $@.txt
	@$(STEP) 'Installing extras: $(EXTRAS)' $(PY) $(PIP_INSTALL) --no-compile --requirement $@.txt
	@touch $@
TOOLS := $(VENV)/.ready $(VENV)/.tools

# The oldest Spark that jobs run on, in a folder that its tests put first in PYTHONPATH.
OLD_SPARK := $(VENV)/spark-4.0
$(OLD_SPARK): | $(VENV)/.ready
	$(PY) -m pip install --quiet --no-compile --upgrade --target $@.new pyspark==4.0.6
	mv $@.new $@

kernels: $(VENV)/.ready  ## rebuild the compiled loops after editing ext/ or a module of ext/typed/modules.txt

wordcount: $(VENV)/.ready $(VENV)/.text  ## install with the extra text, fetch the books and count their words into out/words.csv
	@$(PY) -m engine_cmd.main data fetch --out $(TEXTS) $(if $(MIRROR),--mirror $(MIRROR))
	@$(PY) -m engine_cmd.main count $(TEXTS) --out $(OUT) --workers $(WORKERS) $(if $(RESUME),--resume,--force)

# Tests that start processes often wait, so there is one more worker than there are cores.
TEST_WORKERS ?= $(shell expr $(WORKERS) + 1)
# Whatever a test has started ends with the run, also if that is interrupted or killed.
SUPERVISED = $(PY) .ci/supervise.py
PYTEST = $(SUPERVISED) $(PY) -m pytest -n $(TEST_WORKERS) --dist loadscope

test: $(TOOLS)  ## the quick tests of every part: about six minutes on two cores
	$(PYTEST) --suite quick $(PYTEST_ARGS)

# tests/shared/suites.py has the suites.
test-clients test-crash test-extras test-instruments test-jobs test-manuals test-spark test-stored test-text: $(VENV)/.extras
test-spark: $(OLD_SPARK)
test-packaging: $(VENV)/.docs $(VENV)/.extras
test-redis test-releases: export ENGINE_TEST_COMPILED = 1
SUITES := $(shell $(PYTHON) tests/shared/suites.py 2> /dev/null | cut -f 1)
.PHONY: $(SUITES)
$(SUITES): test-%: $(TOOLS)
	$(PYTEST) --suite $* $(PYTEST_ARGS)

test-setup: $(TOOLS) $(VENV)/.extras
test-all: test $(SUITES)  ## all suites

references: $(VENV)/.ready  ## write docs/api.md and docs/commands.md from the docstrings and help texts
	$(PY) .ci/reference_pages.py

docs: $(TOOLS) $(VENV)/.docs  ## build the manual in build/docs; fails on a stale reference, a broken link or a page outside mkdocs.yml
	$(PY) .ci/reference_pages.py --check
	$(PY) -m mkdocs build --strict

# In an environment of its own, since PYTHON chooses the version that the wheel is for.
WHEEL := build/wheel-$(notdir $(PYTHON))
DIST ?= dist
wheel:  ## build a manylinux wheel in dist/, whose kernels load on glibc 2.28
	@$(PYTHON) .ci/prerequisites.py
	@test -x $(WHEEL)/bin/python || $(PYTHON) -m venv $(WHEEL)
	$(WHEEL)/bin/python $(PIP_INSTALL) --no-compile auditwheel build cython patchelf setuptools ziglang
	$(WHEEL)/bin/python .ci/wheel.py $(DIST)

# The steps of .github/workflows/release.yml. Their environment needs no kernels.
RELEASE := build/release
RELEASE_PY := $(RELEASE)/bin/python
$(RELEASE)/.ready: $(CONSTRAINTS)
	$(PYTHON) -m venv $(RELEASE)
	$(RELEASE_PY) $(PIP_INSTALL) --no-compile build cibuildwheel cython setuptools
	@touch $@

sdist: $(RELEASE)/.ready  ## build the source archive in dist/
	@$(STEP) 'Building the sdist' $(RELEASE_PY) -m build --sdist --no-isolation --outdir $(DIST)

wheels: $(RELEASE)/.ready  ## build and test a release's wheels for this platform; on Linux it needs Docker
	$(RELEASE_PY) -m cibuildwheel --output-dir $(DIST) $(WHEELS_ARGS)

release:  ## make release TAG=v0.6.0: attach the sdist and all wheels in dist/ to a release on GitHub
	$(PYTHON) .ci/release.py "$$TAG" $(DIST)

check-workflows:  ## check the workflows of GitHub; needs actionlint
	actionlint .github/workflows/*.yml

lint: $(TOOLS)  ## style, types, kernels
	$(VENV)/bin/ruff check .
	$(VENV)/bin/ruff format --check .
	$(VENV)/bin/mypy
	PATH="$(CURDIR)/$(VENV)/bin:$$PATH" $(VENV)/bin/cython-lint ext  # it calls pycodestyle

# In a clone of its own, so that neither .venv nor the compiled kernels here change. The versions are
# written before the tests run: they also show which release broke one.
NEWEST := build/newest
newest:  ## test and lint the last commit with the newest release of every tool
	rm -rf $(NEWEST)
	git clone --quiet . $(NEWEST)
	$(MAKE) -C $(NEWEST) CONSTRAINTS= kernels docs $(VENV)/.extras
	$(NEWEST)/.venv/bin/python $(NEWEST)/.ci/constraints.py
	$(MAKE) -C $(NEWEST) CONSTRAINTS= test-all lint

# In an environment of its own, which shares the kernels of .venv through its editable installation.
# Tests that need a package of another extra are skipped.
LOWEST := build/lowest
LOWEST_EXTRAS ?= test lua parquet remote
LOWEST_TESTS ?= $(addprefix tests/,project/test_minimal_python.py wire/test_endpoint.py kernels/shuffle/test_shuffle_types.py \
	redis/test_lua_replies.py $(addprefix mapreduce/,outputs/test_output_formats.py \
	inputs/test_decoding.py inputs/test_record_types.py inputs/test_remote_files.py))
lowest: $(VENV)/.ready  ## test with the lowest versions that pyproject.toml allows
	@test -x $(LOWEST)/bin/python || $(PY) -m venv --without-pip $(LOWEST)
	$(PY) .ci/lowest.py $(LOWEST_EXTRAS) > $(LOWEST)/requirements.txt
	$(PY) -m pip --python $(LOWEST)/bin/python install --quiet --no-compile --requirement $(LOWEST)/requirements.txt
	cp -R $(VENV)/lib/*/site-packages/__editable__*engine* $(LOWEST)/lib/*/site-packages
	CI= $(SUPERVISED) $(LOWEST)/bin/python -m pytest -n 3 --dist loadscope --timeout 300 $(LOWEST_TESTS) $(PYTEST_ARGS)

# In a clone of its own as well, and without optimization, which shortens the build. Not all
# versions of constraints.txt have wheels for every Python, so pip chooses the newest that do.
COMPAT := build/compat
COMPAT_TESTS ?= $(addprefix tests/,kernels wire storage runtime test_record.py cli/test_cli.py cli/test_kv_cli.py \
	kv/processes/test_up.py mapreduce) --ignore tests/mapreduce/processes --ignore tests/mapreduce/spark/test_spark.py
compat:  ## make compat PYTHON=python3.14t: build and test the last commit with another interpreter
	@$(PYTHON) .ci/prerequisites.py
	rm -rf $(COMPAT)
	git clone --quiet . $(COMPAT)
	$(PYTHON) -m venv $(COMPAT)/$(VENV)
	cd $(COMPAT) && ENGINE_CFLAGS=-O0 $(PY) -m pip install --quiet --prefer-binary \
		--editable . pytest pytest-xdist pytest-timeout hypothesis cython setuptools
	cd $(COMPAT) && CI= $(SUPERVISED) $(PY) -m pytest -n $(WORKERS) --dist loadscope --timeout 600 $(COMPAT_TESTS) $(PYTEST_ARGS)

# Measured as users have it: installed from a wheel, not from the clone. PEERS=all also installs the
# peers in Python, which take gigabytes.
BENCH := benchmarks/out
BENCH_VENV ?= $(BENCH)/venv
BENCH_PY := $(BENCH_VENV)/bin/python
BENCH_EXTRAS := bench
ifeq ($(PEERS),all)
BENCH_EXTRAS := bench,peers,spark,text
endif
bench: $(VENV)/.ready  ## ratios to the peers and the targets; draws the picture of docs/benchmarks.md
	@test -x $(BENCH_PY) || $(PYTHON) -m venv $(BENCH_VENV)
	rm -rf $(BENCH)/dist
	$(PY) -m build --wheel --no-isolation --outdir $(BENCH)/dist . > /dev/null
	$(BENCH_PY) $(PIP_INSTALL) --upgrade pip
	$(BENCH_PY) -m pip install --quiet "$$(ls $(BENCH)/dist/*.whl)[$(BENCH_EXTRAS)]"
	$(BENCH_PY) -m pip install --quiet --force-reinstall --no-deps $(BENCH)/dist/*.whl
	$(BENCH_PY) benchmarks/run_all.py $(if $(wildcard $(TEXTS)/*.txt),--texts $(TEXTS)) $(BENCH_ARGS)

figures: $(VENV)/.ready  ## draw the picture again from the saved results of `make bench`
	$(PY) benchmarks/figures.py

screenshots: $(TOOLS)  ## draw the manual's screenshots from real runs; ONLY='job bench' selects some
	PYTHONPATH=tests:tests/shared:tests/redis $(SUPERVISED) $(PY) -m web.browser.screenshots $(ONLY)

soak: $(TOOLS)  ## make soak SLICE=next: fresh seeds, all planted bugs and stalls, one slice at a time
	@MAKEFLAGS= $(SUPERVISED) $(PY) .ci/suite_runs.py soak $(SLICE)

soak-status: $(TOOLS)  ## when each slice of the soak was last green on this machine
	@$(PY) .ci/suite_runs.py status

# atheris has wheels for few platforms, so only this target installs it.
fuzz: $(TOOLS)  ## make fuzz TARGET=resp SECONDS=600: fuzz parsers with coverage guidance and sanitizers
	$(PY) $(PIP_INSTALL) 'atheris>=3'
	ENGINE_INTERPRETED=1 $(PY) tests/fuzz/long_run.py $(TARGET) $(or $(SECONDS),600)

lab: $(TOOLS)  ## make lab LAB=mr N=5 IMPL=mine:make: one lab's tests, N times, until one fails
	@for i in $$(seq 1 $(or $(N),1)); do $(SUPERVISED) $(PY) -m pytest -q -m '$(or $(LAB),mr)' $(if $(IMPL),--impl '$(IMPL)') tests/labs || exit 1; done

clean:  ## remove what the other targets made
	rm -rf $(VENV) build dist *.egg-info out benchmarks/out .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find engine -name '*.so' -delete -o -name '*.pxd' -delete
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
