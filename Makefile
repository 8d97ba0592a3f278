# Set-up and checks. Each target makes the virtual environment it needs, once for each change of pyproject.toml.
# Another interpreter gets its own: make test PYTHON=python3.12 VENV=.venv-3.12

PYTHON ?= python3
VENV ?= .venv
PYTEST_ARGS ?=

# Tests start hundreds of processes. Without bytecode each would compile the sources anew, half of its start.
unexport PYTHONDONTWRITEBYTECODE

EXAMPLES ?= 10000
FIRST ?= 0
KILLS ?= 100
MINUTES ?= 5
NEMESIS ?= all
SIM_ARGS ?=
CHAOS_ARGS ?=
# It kills real brokers, so only the command line can set it, not the environment.
RUNNING :=
COMPARE_ARGS ?=
BENCH_ARGS ?=
ON_CLOUD = $(if $(CLOUD),--sync-ms 2)

# `make search` begins at a seed that no earlier search had, unless FIRST is given, and upgrades from these versions.
SEARCH_SEEDS ?= 200
SEARCH_FROM ?= $(shell tail -n 1 tests/upgrade/released.txt)

# Compose: found by itself, v2 before v1, or named: make up COMPOSE=docker-compose. Where containers reach the package
# index through this machine's own network only: MILLPOND_BUILD_NETWORK=host make up
COMPOSE ?=
PROJECT ?= millpond
PORT ?= 7070
CLUSTER = --project '$(PROJECT)' --compose '$(COMPOSE)' --port $(PORT)

# Tests with real brokers often wait, so more workers than cores are busy. tests/conftest.py says which tests stay
# together, and which begin first. Each run records the time of each test for `make times`.
WORKERS ?= 4
TIMED = --junit-xml=build/times/$@$(patsubst .venv%,%,$(notdir $(VENV)))$(1).xml
SIDE_BY_SIDE = --numprocesses $(WORKERS) --dist loadgroup --no-loadscope-reorder
PYTEST = $(BIN)/python -m pytest $(call TIMED) $(SIDE_BY_SIDE)
PYTEST_IN_TURN = $(BIN)/python -m pytest --quiet $(call TIMED)

# Each test belongs to the default selection in tests/conftest.py or to one of these, or has the mark `foreign` and a
# target of its own. pyproject.toml describes the marks.
NO_PROOF := not simulated and not real and not planted
INTEGRATION := $(NO_PROOF) and integration and not everyday and not foreign
PROOFS := real and not foreign
SIMULATIONS := simulated and not planted

# With GATE=1, a target of a part runs only its tests with the mark `gate`, and installs only what those need.
ONLY_GATE = $(if $(GATE),-m gate)
AND_GATE = $(if $(GATE), and gate)
UNLESS_GATE = $(if $(GATE),,$(1))

STEPS := tests/unit/sdk/tasks tests/property/test_bodies.py $(patsubst %,tests/integration/tasks/test_%.py,steps workflows output variables)

BIN := $(VENV)/bin
# --no-compile, because few of the installed modules are ever imported.
PIP_INSTALL := -m pip install --quiet --disable-pip-version-check --no-compile
# Checks use these versions, so that they can be repeated. `install-check` and `installations-check` try the lowest and the newest.
PINNED ?= --constraint constraints.txt
# uv sets up the environments of the checks, in a tenth of pip's time. Like pip, it trusts the system's certificates.
UV_HOME := $(CURDIR)/.tools/uv
UV := UV_SYSTEM_CERTS=1 '$(UV_HOME)/bin/uv' --quiet
MAIN_JOB := '$(CURDIR)/tests/integration/systems/main_job.py'
# Quick tests of what libraries do for us, which also run on the lowest versions of those.
ON_THE_LOWEST := tests/unit/sdk/wire/test_cron.py tests/unit/sdk/wire/test_compression.py tests/unit/gateway/test_bodies.py

# The stubs are made by a generator of its own, pinned, because older generators make stubs that load on a
# wider range of protobuf releases. PROTOBUF_OLDEST is the lower bound in pyproject.toml.
PROTO_VENV := .venv-proto
PROTO_TOOLS := grpcio-tools==1.72.2
PROTOBUF_OLDEST := protobuf==6.30.0
PROTOBUF_NEWEST := protobuf<8
# The ends of the range of grpcio in pyproject.toml; 1.72.0 itself was withdrawn.
GRPCIO_OLDEST := grpcio==1.72.1
GRPCIO_NEWEST := grpcio<2
# The lower bound of the extra `celery`, with the oldest kombu and billiard that it takes.
CELERY_OLDEST := celery[redis]==5.3.0 kombu==5.3.0 billiard==4.1.0
CELERY_NEWEST := celery[redis]<6
STUBS := client/src/millpond/v1 broker/src/millpond_broker/v1
GO_MODULE = $(shell sed -n 's/^module //p' client/go/go.mod)
GO_PROTOS := $(patsubst %,millpond/v1/%.proto,admin errors fetch groups keys metadata offsets produce queues schedules)

.DELETE_ON_ERROR:
# Each target that `make help-all` lists is a command, not a file.
.PHONY: $(shell awk -F ':' '/^[a-z-]+:.*\#\# / {print $$1}' Makefile) check-style check-types check-architecture check-tests chromium connectors

##@ Every day

COMMON_TARGETS := demo test check pytest docs up down chaos sim compare help-all

help: ## list the common targets
	@for target in $(COMMON_TARGETS); do \
		awk -F ':.*## ' -v target=$$target '$$1 == target {printf "  %-10s %s\n", $$1, $$2}' Makefile; done

help-all: ## list all targets
	@awk -F ':.*## ' '/^##@ / {printf "\n%s\n", substr($$0, 5)} /^[a-z-]+:.*## / {printf "  %-19s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

demo: $(VENV)/.installed ## the product's main job on real input, and a proof of its result
	$(BIN)/python deploy/demo

check: check-style ## lint, types, architecture: within a minute
	@$(MAKE) --no-print-directory --jobs=2 check-types check-architecture

check-style: $(VENV)/.installed-dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check

check-types: $(VENV)/.installed-dev
	$(BIN)/mypy

check-architecture: $(VENV)/.installed-dev
	$(BIN)/python -m pytest --quiet tests/architecture

test: check-style ## all that check does, unit and contract tests, and real brokers for each feature
	@$(MAKE) --no-print-directory --jobs=2 check-types check-tests

check-tests: WORKERS = 3 # these mostly compute, and each worker has to import them all
check-tests: $(VENV)/.installed-dev
	$(PYTEST) --default-selection $(PYTEST_ARGS)

pytest: $(VENV)/.installed-dev ## any tests: PYTEST_ARGS="tests/unit -k name"
	$(PYTEST) -m '' $(PYTEST_ARGS)

times: $(VENV)/.installed-dev ## the slowest files and tests of the latest runs
	@$(BIN)/python -m tests.times

docs: $(VENV)/.installed-dev ## regenerate the reference from the code, and build the manual into site/; a broken link fails it
	$(BIN)/python docs/commands.py
	$(BIN)/python docs/configuration.py
	$(BIN)/python docs/reference.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

recipes: $(VENV)/.installed-dev ## each code block of docs/operate, and the tests that run it
	@$(BIN)/python -m tests.support.recipes

clean: ## remove what the other targets made
	rm -rf $(VENV) .venv-* .kafka .mqtt .wine .tools .peers build dist site bench.json compare.json compare.svg targets.json .coverage .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find bench client broker tests deploy docs -name __pycache__ -type d -prune -exec rm -rf {} +

##@ A cluster in containers

up: ## start the Compose cluster; SECURE=1 adds TLS and tokens, PORT=n and PROJECT=name start another one
	@'$(PYTHON)' deploy/docker/cluster.py up $(CLUSTER) $(if $(NAMES),--names) $(if $(SECURE),--secure)

down: ## stop it; VOLUMES=1 also deletes its data
	@'$(PYTHON)' deploy/docker/cluster.py down $(CLUSTER) $(if $(VOLUMES),--volumes)

containers-check: $(VENV)/.installed-dev ## the Docker guide and an upgrade on a real engine, with each installed generation of Compose
	CONTAINERS_CHECK=1 $(PYTEST_IN_TURN) -rsP --tb=short tests/containers $(PYTEST_ARGS)

chaos: $(VENV)/.installed-chaos ## kill, pause and disconnect brokers for MINUTES=n, and check for lost records; RUNNING=1 tests your running cluster
	@COMPOSE='$(COMPOSE)' exec $(BIN)/python -m tests.chaos --minutes $(MINUTES) --nemesis $(NEMESIS) \
		$(if $(SEED),--seed $(SEED)) $(if $(filter 1,$(RUNNING)),--running --project '$(PROJECT)') $(CHAOS_ARGS)

kubernetes-check: $(VENV)/.installed-dev ## the chart on a real kubelet, with an upgrade and a restore: TEST_KUBECONFIG=file TEST_LOAD_IMAGES=command
	@test -n "$$TEST_KUBECONFIG" || { echo "name a cluster in TEST_KUBECONFIG: see docs/internals/contributing.md" >&2; exit 2; }
	$(PYTEST_IN_TURN) --capture=no --tb=short tests/kubernetes $(PYTEST_ARGS)

##@ The other parts of the gate; with GATE=1, only the tests that `.ci/run` takes from them

integration: $(VENV)/.installed-dev ## the other tests with real brokers
	$(PYTEST) -m '$(INTEGRATION)$(AND_GATE)' $(PYTEST_ARGS)

# Both runs take place even if the first fails. Status 5 means that no test was selected, which is fine for one of them.
proofs: $(VENV)/.installed-dev ## real clusters under faults, and the manual's programs
	$(PYTEST) -m '$(PROOFS) and not alone$(AND_GATE)' $(PYTEST_ARGS); first=$$?; \
	$(BIN)/python -m pytest $(call TIMED,-alone) -m 'alone$(AND_GATE)' $(PYTEST_ARGS); \
	case $$first$$? in 00|05|50) ;; [015]1|1[05]) exit 1;; *) exit 2;; esac

simulations: $(VENV)/.installed-dev ## simulated clusters, crashes at every step, and searches through many cases
	$(PYTEST) -m '$(SIMULATIONS)$(AND_GATE)' $(PYTEST_ARGS)

stale-check: $(VENV)/.installed-dev ## every test file, benchmark and long run can be imported, and every planted bug still applies
	$(PYTEST_IN_TURN) --plant-only $(PYTEST_ARGS)
	$(BIN)/python -m tests.stale

steps-check: $(VENV)/.installed-test ## the tests of steps, for any Python: PYTHON=python3.13 VENV=.venv-3.13
	$(PYTEST) -m 'not planted' $(STEPS) $(PYTEST_ARGS)

# Builds a wheel into a temporary directory. `try NAME` then enters a new directory there.
IN_A_NEW_PLACE = set -e; where=$$(mktemp -d); trap 'rm -rf "$$where"' EXIT; \
	python=$$('$(PYTHON)' -c 'import sys; print(sys.executable)'); \
	try() { echo "== $$1"; mkdir "$$where/$$1"; cd "$$where/$$1"; }; \
	$(UV) build --python "$$python" --wheel --out-dir "$$where"; wheel=$$(echo "$$where"/*.whl)

install-check: .tools/uv/.installed ## the main job outside the checkout, from a wheel that pip installs
	@$(IN_A_NEW_PLACE); \
	try pip; "$$python" -m venv venv; \
	venv/bin/python $(PIP_INSTALL) --only-binary :all: --no-binary pysyncobj "$$wheel[all]"; \
	venv/bin/python $(MAIN_JOB)

proto-check: $(PROTO_VENV)/.installed $(VENV)/.installed-dev ## the committed stubs are the generated ones
	$(PYTEST_IN_TURN) tests/architecture/test_proto.py -m foreign

workflow-check: .tools/actionlint/.installed ## the workflow for GitHub and the scripts in .ci, by actionlint and ShellCheck
	PATH="$(CURDIR)/.tools/actionlint/bin:$$PATH"; actionlint .github/workflows/*.yml && shellcheck .ci/*

deploy-check: $(VENV)/.installed-dev .tools/.installed ## the Helm chart, the alerts and the settings for proxies, by the programs that read them; upgrades and drains on Kubernetes' control plane
ifndef GATE
	@$(MAKE) --no-print-directory .tools/.kubernetes || echo "NOT TESTED on Kubernetes' control plane: etcd and its servers cannot be had here"
	@$(MAKE) --no-print-directory .tools/.proxies || echo "NOT TESTED behind nginx and HAProxy, which cannot be had here"
	@$(MAKE) --no-print-directory .tools/locust/.installed || echo "NOT TESTED with Locust, which cannot be had here"
endif
	PATH="$(CURDIR)/.tools/bin:$$PATH" $(PYTEST_IN_TURN) $(ONLY_GATE) tests/deploy

kafka-check: $(VENV)/.installed-dev .kafka/.installed $(call UNLESS_GATE,.kafka/programs/.installed .kafka/avro/.installed) .kafka/kcat/.installed ## Kafka's own tools, Kafka Connect, kcat and other clients against the Kafka gateway: needs Java 17 and Maven, and uses Go and Node.js
	@for kit in $(call UNLESS_GATE,go node python older); do $(MAKE) --no-print-directory .kafka/$$kit/.installed || \
		echo "NOT TESTED: the programs in $(PROGRAMS)/$$kit, whose tools or libraries cannot be had here"; done
	KAFKA_JARS='$(CURDIR)/.kafka' $(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/kafka/test_programs.py tests/integration/kafka/test_older_clients.py tests/integration/kafka/test_tools.py tests/integration/kafka/test_java_programs.py tests/integration/kafka/test_mirror_maker.py tests/integration/kafka/test_racks.py::test_the_java_client_reads_in_its_rack tests/integration/kafka/differential tests/integration/schemas/test_avro_like_java.py

go-check: $(VENV)/.installed-dev .tools/go/.staticcheck ## the Go client: vet, staticcheck, its tests with the race detector on real brokers, and beside the SDK under GO_KILLS=n kills
	@wrong=$$(gofmt -l client/go bench/go); [ -z "$$wrong" ] || { echo "gofmt would change $$wrong" >&2; exit 1; }
	cd client/go && go vet -race ./... && GOFLAGS=-race '$(CURDIR)/.tools/go/staticcheck' ./...
	GO_CHECK=1 GO_KILLS=$(GO_KILLS) $(BIN)/python -m pytest --quiet $(call TIMED) -rP --numprocesses 2 --dist loadfile $(ONLY_GATE) tests/integration/go $(PYTEST_ARGS)

mqtt-check: $(VENV)/.installed-dev .mqtt/mosquitto/.installed ## the MQTT gateway beside a real Mosquitto, and with its clients, its bridges and MQTT.js
	@if $(MAKE) --no-print-directory .mqtt/node/.installed; then export MQTT_JS='$(CURDIR)/.mqtt/node/node_modules'; \
		else echo "NOT TESTED with MQTT.js, which cannot be had here"; fi; \
	PATH="$$PATH:$(CURDIR)/.mqtt/mosquitto/bin:$(CURDIR)/.mqtt/mosquitto/sbin" $(PYTEST_IN_TURN) $(ONLY_GATE) \
		tests/integration/gateway/mqtt_peers tests/integration/gateway/test_mqtt_libraries.py $(PYTEST_ARGS)

django-check: $(VENV)/.installed-databases .tools/postgresql/.installed $(call UNLESS_GATE,.tools/mysql/.installed) ## Django and SQLAlchemy on a real PostgreSQL and MySQL; for Django 6: PYTHON=python3.12 VENV=.venv-3.12
ifdef GATE # these files need a process of their own, so `stale-check` skips them
	POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' $(BIN)/python -m pytest -qq --collect-only tests/integration/databases
endif
	POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' MYSQL_BIN='$(CURDIR)/.tools/mysql/bin' $(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/databases $(PYTEST_ARGS)

celery-check: export REDIS_SERVER = $(CURDIR)/.tools/redis/bin/redis-server
celery-check: .venv-celery-NEWEST/.ready .tools/redis/.installed ## programs on the newest Celery do the same as with a real Redis
	.venv-celery-NEWEST/bin/python -m pytest --quiet $(call TIMED) $(ONLY_GATE) tests/integration/celery/test_like_redis.py $(PYTEST_ARGS)

console-check: $(VENV)/.installed-dev chromium ## the console in a real browser, and the libraries for server-sent events; SHOTS=directory keeps a picture of each view
	@if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/sse/.installed; then export SSE_LIBRARIES='$(CURDIR)/.tools/sse'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with the libraries for server-sent events, which cannot be had here"; fi; \
	if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/oidc/.installed; then export OIDC_PROVIDER='$(CURDIR)/.tools/oidc'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with oidc-provider, which cannot be had here"; fi; \
	if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/keycloak/.installed; then export KEYCLOAK_HOME='$(CURDIR)/.tools/keycloak'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with Keycloak, which is unavailable here"; fi; \
	$(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/console tests/integration/gateway/test_sse_libraries.py $(PYTEST_ARGS)

##@ Only in `.ci/run full`

planted-bugs: $(VENV)/.installed-dev ## the simulations find each bug that is planted in the product
	$(PYTEST) -m planted $(PYTEST_ARGS)

test-python: $(VENV)/.installed-test ## what another Python can change: PYTHON=python3.13 VENV=.venv-3.13
	$(PYTEST) -m 'interpreter and not portable and not simulated and not planted and not foreign' $(PYTEST_ARGS)

check-systems: $(VENV)/.installed-dev ## macOS and Windows, as far as types and simulations of them tell
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin client/src broker/src
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent client/src
	$(PYTEST_IN_TURN) tests/integration/systems $(PYTEST_ARGS)

systemd-check: $(VENV)/.installed-dev .tools/machine/.installed ## the recipes for machines under a real systemd, in containers: reboots, faults and an upgrade; needs root
	MACHINE_IMAGE='$(CURDIR)/.tools/machine' $(PYTEST_IN_TURN) -rP tests/machines $(PYTEST_ARGS)

connectors: .kafka/.installed .kafka/connectors/debezium/.installed .kafka/connectors/iceberg/.installed .tools/postgresql/.installed

connectors-check: $(VENV)/.installed-dev connectors ## the manual's recipes for Debezium and Iceberg's sink, through faults: needs Java 17, Maven and curl
	KAFKA_JARS='$(CURDIR)/.kafka' KAFKA_CONNECTORS='$(CURDIR)/.kafka/connectors' POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' \
		$(PYTEST_IN_TURN) tests/integration/kafka/test_connectors.py $(PYTEST_ARGS)

wagtail-check: .venv-wagtail/.ready ## the manual's recipe for Wagtail; for Django 6: PYTHON=python3.12
	.venv-wagtail/bin/python -m pytest --quiet tests/integration/applications/test_wagtail.py $(PYTEST_ARGS)

agents-check: .venv-agents/.ready ## the manual's recipes for LangGraph and OpenAI's Agents SDK
	.venv-agents/bin/python -m pytest --quiet tests/integration/applications/test_agent_frameworks.py $(PYTEST_ARGS)

airflow-check: $(VENV)/.installed-dev .venv-airflow/.ready ## Airflow runs a DAG with the CeleryExecutor, from the manual's recipe
	$(PYTEST_IN_TURN) tests/integration/celery/test_airflow.py $(PYTEST_ARGS)

old-celery-check: .venv-celery-OLDEST/.ready ## all tests of Celery on its oldest release
	.venv-celery-OLDEST/bin/python -m pytest --quiet $(call TIMED) $(SIDE_BY_SIDE) tests/integration/celery -k 'not judge' $(PYTEST_ARGS)

# On Alpine and older macOS, `all` lacks `kafka`: see deploy/hooks.py. pysyncobj has no wheel at all, and is only Python.
wheel-check: .tools/uv/.installed ## no compiler is needed: each dependency has a wheel for each system, on the oldest and the newest Python
	@set -e; for version in 3.11 3.15; do \
		for system in $(foreach cpu,x86_64 aarch64,$(cpu)-manylinux_2_28 $(cpu)-unknown-linux-musl $(cpu)-apple-darwin $(cpu)-apple-darwin@13.0) x86_64-pc-windows-msvc; do \
			case $$system in *musl|*@*) extras=backup,broker,cli,http,mqtt,schemas,tracing;; *) extras=all;; esac; \
			case $$system in *@*) macos=$${system#*@};; *) macos=15.0;; esac; \
			echo "millpond[$$extras] @ ." | MACOSX_DEPLOYMENT_TARGET=$$macos $(UV) pip compile - --python .tools/uv/bin/python --python-version $$version \
				--python-platform $${system%@*} --only-binary :all: --no-binary pysyncobj,millpond >/dev/null || { echo "on $$system" >&2; exit 1; }; \
		done; echo "there are wheels for Python $$version"; done

installations-check: wheel-check ## the main job on the lowest dependencies with uv, and from git with uvx
	@$(IN_A_NEW_PLACE); \
	try lowest; $(UV) venv --python "$$python" venv; \
	$(UV) pip install --python venv --resolution lowest-direct --requirements '$(CURDIR)/pyproject.toml' --extra all --extra test; \
	$(UV) pip install --python venv --no-deps "$$wheel"; \
	venv/bin/python $(MAIN_JOB); \
	(cd '$(CURDIR)' && "$$where/lowest/venv/bin/python" -m pytest --quiet $(ON_THE_LOWEST)); \
	if [ ! -e '$(CURDIR)/.git' ]; then echo "NOT TESTED from git: this copy has no history"; exit; fi; \
	try uvx; $(UV) tool run --python "$$python" --from 'millpond[all] @ git+file://$(CURDIR)' python $(MAIN_JOB)

protobuf-check: $(VENV)/.installed-dev ## the stubs load on both ends of the supported range of protobuf
	@for wanted in '$(PROTOBUF_OLDEST)' '$(PROTOBUF_NEWEST)'; do \
		where=$$(mktemp -d) && $(BIN)/python $(PIP_INSTALL) --no-deps --target "$$where" "$$wanted" && \
		PYTHONPATH="$$where" $(BIN)/python -W error -c 'import importlib, pkgutil, google.protobuf as p, millpond.v1 as v, millpond_broker.v1 as b; \
			names = [m.name for each in (v, b) for m in pkgutil.iter_modules(each.__path__, each.__name__ + ".")]; \
			modules = [importlib.import_module(name) for name in names if name.endswith("_pb2")]; \
			e = importlib.import_module("millpond.v1.errors_pb2"); \
			e.ErrorDetail.FromString(e.ErrorDetail(facts={"a": "b"}).SerializeToString()); \
			print(len(modules), "stubs load on protobuf", p.__version__)'; \
		status=$$?; rm -rf "$$where"; [ $$status -eq 0 ] || exit $$status; \
	done

grpc-check: $(VENV)/.installed-dev ## both ends of the supported range of grpcio know every option that we give to gRPC
	@for wanted in '$(GRPCIO_OLDEST)' '$(GRPCIO_NEWEST)'; do \
		where=$$(mktemp -d) && $(BIN)/python $(PIP_INSTALL) --no-deps --target "$$where" "$$wanted" && \
		PYTHONPATH="$$where" $(BIN)/python -c 'import grpc; print("grpcio", grpc.__version__)' && \
		PYTHONPATH="$$where" $(PYTEST_IN_TURN) tests/architecture/test_grpc_options.py; \
		status=$$?; rm -rf "$$where"; [ $$status -eq 0 ] || exit $$status; \
	done

##@ Releases

release: $(VENV)/.installed-dev ## make and check all parts of a release in dist/; publishes nothing
	@$(MAKE) --no-print-directory .tools/.installed || true
	UV_SYSTEM_CERTS=1 PATH="$(UV_HOME)/bin:$(CURDIR)/.tools/bin:$$PATH" $(BIN)/python -m deploy.release $(RELEASE_ARGS)

address: ## set the public address: URL=https://HOST/OWNER/NAME, and IMAGE=REGISTRY/NAME
	@'$(PYTHON)' -m deploy.address "$$URL" --image "$$IMAGE"

##@ Long searches for faults

search: $(VENV)/.installed-dev ## new cases for all that is random, before a release or after a larger change: SEARCH_SEEDS=n for each simulation
	@first=$(if $(filter file,$(origin FIRST)),$$(($$(date +%s) * 1000)),$(FIRST)); failed=; \
	try() { told="make$$(printf " '%s'" "$$@")"; echo "== $$told"; $(MAKE) --no-print-directory "$$@" || failed="$$failed\n  $$told"; }; \
	for simulation in mixed 'mixed --tasks' 'mixed --standby' cluster 'cluster --group' 'cluster --queue' log-loss tasks bodies 'bodies --wild' bulk raft; do \
		try sim SIM_ARGS="$$simulation --first $$first --seeds $(SEARCH_SEEDS)"; done; \
	try search-tests FIRST=$$first; \
	try storage-fuzz EXAMPLES=$$((10 * $(SEARCH_SEEDS))); \
	for commit in $(SEARCH_FROM); do try upgrade FROM=$$commit; done; \
	try bank MINUTES=1 SEED=$$first; \
	try task-kills MINUTES=1 SEED=$$first; \
	[ -z "$$failed" ] || { printf "FAILED:$$failed\n"; exit 1; }

search-tests: $(VENV)/.installed-dev ## the part of it that is tests: those with the mark `search` get more seeds, from FIRST on, and Hypothesis draws anew
	SEARCH_FIRST=$(FIRST) $(PYTEST) --timeout=1800 -m 'search or hypothesis' $(PYTEST_ARGS)

sim: $(VENV)/.installed-dev ## a simulation: SIM_ARGS="mixed --seeds 300" or "raft --seed 7"; without them, the list
	$(BIN)/python -m tests.sim $(SIM_ARGS)

storage-fuzz: $(VENV)/.installed-dev ## EXAMPLES=n runs of the log on the simulated disk
	@if EXAMPLES=$(EXAMPLES) $(BIN)/python -m pytest --quiet --timeout=0 tests/property/test_log.py; \
	then result=clean; else result=FAILED; fi; \
	echo "$$(date -u +%F) $$($(BIN)/python deploy/version.py) storage-fuzz EXAMPLES=$(EXAMPLES) $$result"; [ $$result = clean ]

upgrade: $(VENV)/.installed-dev ## three brokers of the last release, or FROM=commit, get today's one by one under load, with an account of every record
	$(BIN)/python -m tests.upgrade $(if $(FROM),--commit $(FROM))

bank: $(VENV)/.installed-dev ## MINUTES=n of kills for the bank of docs/examples and its brokers: SEED=n
	$(BIN)/python -m tests.chaos.bank --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

task-kills: $(VENV)/.installed-dev ## MINUTES=n of kills for the workers, callers and brokers of tasks: SEED=n
	$(BIN)/python -m tests.chaos.tasks --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

soak: $(VENV)/.installed-dev ## MINUTES=n of everything that clients do, at once: do memory, descriptors or threads grow?
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

stalled: $(VENV)/.installed-dev ## all tests on a machine that stands still now and then (root, control groups)
	$(BIN)/python -m tests.stalled $(PYTEST) -m '' $(PYTEST_ARGS)

jaeger-check: $(VENV)/.installed-dev .tools/jaeger/jaeger ## the manual's recipe with a real Jaeger, which takes minutes to build; it needs Go
	JAEGER='$(CURDIR)/.tools/jaeger/jaeger' $(PYTEST_IN_TURN) tests/integration/monitoring/test_jaeger.py

wine-check: $(VENV)/.installed-dev .wine/.installed ## the SDK and the commands in a Python for Windows, against a broker here: needs Wine and micromamba
	$(WINE) WINDOWS_PYTHON='$(CURDIR)/.wine/python/python.exe' $(BIN)/python -m pytest --quiet tests/integration/systems/test_windows.py $(PYTEST_ARGS)

##@ Benchmarks

bench: $(VENV)/.installed-dev ## the benchmark table; writes bench.json
	$(BIN)/python -m bench --json bench.json

bench-kafka: $(VENV)/.installed-dev .kafka/.installed ## what a consumer group reads, beside Kafka's: needs Java 17 and Maven
	$(BIN)/python -m bench kafka

bench-go: $(VENV)/.installed-dev ## the Go client beside the SDK, and beside franz-go through the Kafka gateway
	$(BIN)/python -m bench.go_client

bench-queues: ## only the work queues of `make compare`, on three nodes
	@$(MAKE) --no-print-directory compare COMPARE_ARGS='--setting "3 nodes" --works jobs handle-200 --systems millpond NATS Redis RabbitMQ'

bench-cloud: $(VENV)/.installed-dev ## sends under the cloud profile, with a slow disk, a kill, replays and a neighbour: BENCH_ARGS=--help
	$(BIN)/python -m bench.cloud $(BENCH_ARGS)

bench-tasks: $(VENV)/.installed-dev ## millpond.tasks beside Celery and Dramatiq, and the memory for a million results: 6 minutes; CLOUD=1 with syncs of 2 ms; BENCH_ARGS=--help
	-@$(MAKE) --no-print-directory .peers/.servers
	$(BIN)/python $(PIP_INSTALL) 'redis[hiredis]>=5.2,<8' 'pika>=1.3,<2' 'dramatiq>=2,<3'
	PATH="$$PATH:$(CURDIR)/.peers/conda/bin" $(BIN)/python -m bench.tasks $(ON_CLOUD) $(BENCH_ARGS)

bench-steps: $(VENV)/.installed-dev .tools/postgresql/.installed .peers/temporal/.installed ## jobs with steps beside DBOS and Temporal; long jobs; many that sleep. BENCH_ARGS=--help
	$(BIN)/python $(PIP_INSTALL) 'dbos>=3.9,<4' 'temporalio>=1.10,<2'
	PATH="$$PATH:$(CURDIR)/.tools/postgresql/bin:$(CURDIR)/.peers/temporal/bin" $(BIN)/python -m bench.steps $(BENCH_ARGS)

bench-streams: $(VENV)/.installed-dev .tools/postgresql/.installed ## the output of jobs: its delay, and many streams beside DBOS. BENCH_ARGS=--help
	$(BIN)/python $(PIP_INSTALL) 'dbos>=3.9,<4'
	PATH="$$PATH:$(CURDIR)/.tools/postgresql/bin" $(BIN)/python -m bench.streams $(BENCH_ARGS)

failover: $(VENV)/.installed-dev ## KILLS=n times SIGKILL of a leader: until the next acknowledged write, and is all read
	$(BIN)/python -m bench.failover --kills $(KILLS)

compare: $(VENV)/.installed-dev ## this product beside Kafka, NATS, Redis and RabbitMQ, as far as they can be had: an hour, or QUICK=1, or CLOUD=1 for only the slower disk; to compare.json and compare.svg
	-@$(MAKE) --no-print-directory --keep-going .kafka/.installed .peers/.nats .peers/.servers
	$(BIN)/python $(PIP_INSTALL) 'redis[hiredis]>=5.2,<8' 'nats-py>=2.10,<3' 'pika>=1.3,<2'
	PATH="$(CURDIR)/.peers:$$PATH:$(CURDIR)/.peers/conda/bin" $(BIN)/python -m bench.compare $(if $(QUICK),--quick) $(ON_CLOUD) $(COMPARE_ARGS)

figures: compare ## measure what docs/about/benchmarks.md has, and write it there: an hour, on a quiet machine
	$(BIN)/python -m bench.targets
	$(BIN)/python -m bench.compare.page

##@ Files that are generated

constraints: .tools/uv/.installed ## pin what pyproject.toml has gained in constraints.txt; UPGRADE=1 takes the newest of all
	$(UV) pip compile pyproject.toml --all-extras --universal --python .tools/uv/bin/python --python-version 3.11 --no-annotate \
		--custom-compile-command 'make constraints' --output-file constraints.txt $(if $(UPGRADE),--upgrade)

proto: $(PROTO_VENV)/.installed ## regenerate the protobuf stubs; a second run leaves no diff
	cd proto && for stubs in $(STUBS); do root=../$${stubs%%/src/*}/src; \
		../$(PROTO_VENV)/bin/python -m grpc_tools.protoc --proto_path=. --python_out=$$root --pyi_out=$$root \
		$${stubs#*/src/}/*.proto || exit 1; done

go-proto: $(PROTO_VENV)/.installed .tools/go/.generators ## regenerate the stubs of the Go client
	cd proto && PATH="$(CURDIR)/.tools/go:$$PATH" ../$(PROTO_VENV)/bin/python -m grpc_tools.protoc --proto_path=. \
		$(foreach plugin,go go-grpc,--$(plugin)_out=../client/go --$(plugin)_opt=module=$(GO_MODULE) \
			$(foreach file,$(GO_PROTOS),--$(plugin)_opt=M$(file)=$(GO_MODULE)/internal/pb)) $(GO_PROTOS)

console-picture: $(VENV)/.installed-dev chromium ## retake the manual's console screenshots: two minutes
	$(BIN)/python -m tests.integration.console.picture

console-libraries: ## fetch the console's libraries again, as its vendor/libraries.toml lists them: needs npm
	'$(PYTHON)' deploy/console/vendor.py

# A stamp for each set of packages; an installation that broke off leaves none and is done again.
$(VENV)/.created:
	@command -v '$(PYTHON)' >/dev/null || { echo "$(PYTHON) was not found: install Python 3.11 or later \
	(Debian, Ubuntu: apt install python3 python3-venv), or name yours: make PYTHON=…" >&2; exit 1; }
	@'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "$(PYTHON) is not Python 3.11 \
	or later: install one, and name it: make PYTHON=python3.12" >&2; exit 1; }
	@'$(PYTHON)' -c 'import ensurepip, venv' 2>/dev/null || { echo "$(PYTHON) has no ensurepip: install it \
	(Debian, Ubuntu: apt install python3-venv)" >&2; exit 1; }
	@# An environment that you created yourself keeps its packages.
	$(BIN)/python -m ensurepip >/dev/null 2>&1 || '$(PYTHON)' -m venv --clear $(VENV)
	@touch $@

$(VENV)/.installed: $(VENV)/.created pyproject.toml constraints.txt
	$(BIN)/python $(PIP_INSTALL) $(PINNED) --editable '.[broker,cli]'
	@touch $@

# `uv run` shares .venv and ignores constraints.txt, so restore the pinned versions after any other installation.
INSTALLED_SINCE := $(shell find $(VENV)/lib/*/site-packages/*.dist-info -prune -newer $(VENV)/.installed-dev 2>/dev/null)
$(VENV)/.installed-dev: $(VENV)/.created pyproject.toml constraints.txt $(INSTALLED_SINCE) | .tools/uv/.installed
	$(UV) pip install --python $(BIN)/python $(PINNED) --editable '.[all,dev]'
	@touch $@ $(VENV)/.installed $(VENV)/.installed-chaos $(VENV)/.installed-test $(VENV)/.installed-databases

$(VENV)/.installed-chaos: $(VENV)/.installed
	$(BIN)/python $(PIP_INSTALL) $(PINNED) docker
	@touch $@

$(VENV)/.installed-test: $(VENV)/.created pyproject.toml constraints.txt | .tools/uv/.installed
	$(UV) pip install --python $(BIN)/python $(PINNED) --editable '.[all,test]'
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-databases: $(VENV)/.created pyproject.toml constraints.txt | .tools/uv/.installed
	$(UV) pip install --python $(BIN)/python $(PINNED) --editable '.[broker,cli,test-databases]'
	@touch $@ $(VENV)/.installed

include tools.mk
