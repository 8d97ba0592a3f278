# Setup and checks. Each target creates the virtual environment it needs, and updates it when pyproject.toml changes.
# Use one environment per interpreter: make test PYTHON=python3.12 VENV=.venv-3.12

PYTHON ?= python3
VENV ?= .venv
PYTEST_ARGS ?=

# Tests start hundreds of processes, and cached bytecode halves their startup time.
unexport PYTHONDONTWRITEBYTECODE

EXAMPLES ?= 10000
FIRST ?= 0
KILLS ?= 100
MINUTES ?= 5
NEMESIS ?= all
SIM_ARGS ?=
CHAOS_ARGS ?=
# RUNNING=1 kills real brokers, so accept it only from the command line, not the environment.
RUNNING :=
COMPARE_ARGS ?=
BENCH ?=
BENCH_ARGS ?=
ON_CLOUD = $(if $(CLOUD),--sync-ms 2)

# `make search` starts from an unused seed unless FIRST is set, and tests upgrades from these versions.
SEARCH_SEEDS ?= 200
SEARCH_FROM ?= $(shell tail -n 1 tests/upgrade/released.txt)

# Compose is detected automatically (v2, then v1). To override: make up COMPOSE=docker-compose
# If containers need host networking to reach the package index: MILLPOND_BUILD_NETWORK=host make up
COMPOSE ?=
PROJECT ?= millpond
PORT ?= 7070
CLUSTER = --project '$(PROJECT)' --compose '$(COMPOSE)' --port $(PORT)

# Tests with real brokers often wait, so use more workers than cores. tests/conftest.py groups and orders the tests.
# Each run records test durations for `make times`.
WORKERS ?= 4
TIMED = --junit-xml=build/times/$@$(patsubst .venv%,%,$(notdir $(VENV)))$(1).xml
SIDE_BY_SIDE = --numprocesses $(WORKERS) --dist loadgroup --no-loadscope-reorder
PYTEST = $(BIN)/python -m pytest $(call TIMED) $(SIDE_BY_SIDE)
PYTEST_IN_TURN = $(BIN)/python -m pytest --quiet $(call TIMED)

# Every test is in the default selection (tests/conftest.py) or one of these, or is marked `foreign` and has
# its own target. pyproject.toml describes the markers.
NO_PROOF := not simulations and not proofs and not planted
INTEGRATION := $(NO_PROOF) and integration and not everyday and not foreign
PROOFS := proofs and not foreign
SIMULATIONS := simulations and not planted

# With GATE=1, targets run only the tests marked `gate`, and install only what those need.
ONLY_GATE = $(if $(GATE),-m gate)
AND_GATE = $(if $(GATE), and gate)
UNLESS_GATE = $(if $(GATE),,$(1))

STEPS := tests/unit/sdk/tasks tests/property/test_bodies.py $(patsubst %,tests/integration/tasks/test_%.py,steps workflows output variables)

# The core, for `make quick`. Of the simulations and proofs in these paths, it runs only those marked `gate`.
CORE := $(foreach part,storage replication metadata cluster,tests/unit/broker/$(part) tests/unit/broker/core/$(part)) \
	tests/unit/sdk/core/producer tests/unit/sdk/core/consumer tests/property/test_brokers.py \
	tests/integration/cluster/test_failover.py::test_after_any_kill_the_next_leader_continues_from_the_acknowledged_records

BIN := $(VENV)/bin
# --no-compile, because few of the installed modules are ever imported.
PIP_INSTALL := -m pip install --quiet --disable-pip-version-check --no-compile
# Pinned versions keep checks reproducible. `wheel` and `installations` cover the newest and oldest versions.
PINNED ?= --constraint constraints.txt
# uv creates the test environments ten times faster than pip. Like pip, it trusts the system certificates.
UV_HOME := $(CURDIR)/.tools/uv
UV := UV_SYSTEM_CERTS=1 '$(UV_HOME)/bin/uv' --quiet
MAIN_JOB := '$(CURDIR)/tests/integration/systems/main_job.py'
# Quick tests of library behavior, which also run against the oldest supported versions.
ON_THE_LOWEST := tests/unit/sdk/wire/test_cron.py tests/unit/sdk/wire/records/test_compression.py tests/unit/gateway/test_bodies.py

# The stub generator is pinned in a separate environment, because stubs from older generators load on a
# wider range of protobuf releases. PROTOBUF_OLDEST is the lower bound in pyproject.toml.
PROTO_VENV := .venv-proto
PROTO_TOOLS := grpcio-tools==1.72.2
PROTOBUF_OLDEST := protobuf==6.30.0
PROTOBUF_NEWEST := protobuf<8
# The grpcio bounds in pyproject.toml; 1.72.0 was yanked.
GRPCIO_OLDEST := grpcio==1.72.1
GRPCIO_NEWEST := grpcio<2
# The version that docs/streams/types.md states. The tests that are left out use features of later versions.
PYDANTIC_OLDEST := pydantic==2.9.1
ON_OLDEST_PYDANTIC := $(patsubst %,tests/unit/sdk/serde/test_%.py,typed_json type_serdes value_checks library_models) \
	$(patsubst %,tests/unit/sdk/tasks/test_%.py,sent_values kept_types step_values unknown_fields) \
	tests/property/test_union_readers.py tests/integration/schemas/test_models.py -k 'not (is_not_written and city)'
# The lower bound of the `celery` extra, with the oldest compatible kombu and billiard.
CELERY_OLDEST := celery[redis]==5.3.0 kombu==5.3.0 billiard==4.1.0
CELERY_NEWEST := celery[redis]<6
STUBS := client/src/millpond/v1 broker/src/millpond_broker/v1
GO_MODULE = $(shell sed -n 's/^module //p' client/go/go.mod)
GO_PROTOS := $(patsubst %,millpond/v1/%.proto,admin errors fetch groups keys metadata offsets produce queues schedules)

.DELETE_ON_ERROR:
# Each target that `make help-all` lists is a command, not a file.
.PHONY: $(shell awk -F ':' '/^[a-z-]+:.*\043\043 / {print $$1}' Makefile) check-style check-types check-architecture check-tests chromium connector-tools peers

##@ Development

COMMON_TARGETS := demo quick test check pytest docs up down chaos sim compare help-all

help: ## list common targets
	@for target in $(COMMON_TARGETS); do \
		awk -F ':.*## ' -v target=$$target '$$1 == target {printf "  %-10s %s\n", $$1, $$2}' Makefile; done

help-all: ## list all targets
	@awk -F ':.*## ' '/^##@ / {printf "\n%s\n", substr($$0, 5)} /^[a-z-]+:.*## / {printf "  %-19s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

demo: $(VENV)/.installed ## kill brokers under a real workload, and verify the results
	$(BIN)/python deploy/demo

check: check-style ## run lint, type and architecture checks (under a minute)
	@$(MAKE) --no-print-directory --jobs=2 check-types check-architecture

check-style: $(VENV)/.installed-dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check

check-types: $(VENV)/.installed-dev
	$(BIN)/mypy

check-architecture: $(VENV)/.installed-dev
	$(BIN)/python -m pytest --quiet tests/architecture

quick: WORKERS = 3
quick: $(VENV)/.installed-dev ## test storage, replication, Raft, the controller, the producer and the consumer (about 90 seconds)
	$(PYTEST) -m '$(NO_PROOF) or gate' $(CORE) $(PYTEST_ARGS)

test: check-style ## run `check`, unit and contract tests, and basic integration tests
	@$(MAKE) --no-print-directory --jobs=2 check-types check-tests

check-tests: WORKERS = 3 # these tests are CPU-bound, and each worker imports them all
check-tests: $(VENV)/.installed-dev
	$(PYTEST) --default-selection $(PYTEST_ARGS)

pytest: $(VENV)/.installed-dev ## run selected tests: PYTEST_ARGS="tests/unit -k name"
	$(PYTEST) -m '' $(PYTEST_ARGS)

times: $(VENV)/.installed-dev ## list the slowest files and tests from recent runs
	@$(BIN)/python -m tests.times

docs: $(VENV)/.installed-dev ## regenerate the reference, build the manual into site/, and check links
	$(BIN)/python docs/commands.py
	$(BIN)/python docs/configuration.py
	$(BIN)/python -m docs.docstrings
	$(BIN)/python -m docs.reference
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

recipes: $(VENV)/.installed-dev ## list the code blocks in docs/operate and their tests
	@$(BIN)/python -m tests.support.recipes

clean: ## remove build output, environments and caches
	rm -rf $(VENV) .venv-* .kafka .mqtt .wine .tools .peers build dist site bench.json compare.json .coverage .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find bench client broker tests deploy docs -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Containers

up: ## start the Compose cluster (`millpond up` needs no Docker); SECURE=1 adds TLS and tokens, PORT=n and PROJECT=name start another one
	@'$(PYTHON)' deploy/docker/cluster.py up $(CLUSTER) $(if $(NAMES),--names) $(if $(SECURE),--secure)

down: ## stop the Compose cluster; VOLUMES=1 also deletes its data
	@'$(PYTHON)' deploy/docker/cluster.py down $(CLUSTER) $(if $(VOLUMES),--volumes)

containers: $(VENV)/.installed-dev ## test the Docker guide and an upgrade with each installed Compose version
	CONTAINERS_CHECK=1 $(PYTEST_IN_TURN) -rsP --tb=short tests/containers $(PYTEST_ARGS)

chaos: $(VENV)/.installed-chaos ## kill, pause and disconnect brokers for MINUTES=n, and check for lost records; RUNNING=1 tests your running cluster
	@COMPOSE='$(COMPOSE)' exec $(BIN)/python -m tests.chaos --minutes $(MINUTES) --nemesis $(NEMESIS) \
		$(if $(SEED),--seed $(SEED)) $(if $(filter 1,$(RUNNING)),--running --project '$(PROJECT)') $(CHAOS_ARGS)

kubernetes: $(VENV)/.installed-dev ## test the Helm chart, an upgrade and a restore on a real kubelet: TEST_KUBECONFIG=file TEST_LOAD_IMAGES=command
	@test -n "$$TEST_KUBECONFIG" || { echo "TEST_KUBECONFIG is not set: see docs/internals/contributing.md" >&2; exit 2; }
	$(PYTEST_IN_TURN) --capture=no --tb=short tests/kubernetes $(PYTEST_ARGS)

##@ The other parts of the gate (GATE=1 selects only the tests that `.ci/run` runs)

integration: $(VENV)/.installed-dev ## run the remaining integration tests
	$(PYTEST) -m '$(INTEGRATION)$(AND_GATE)' $(PYTEST_ARGS)

# The second command runs even if the first fails. One of them may exit with status 5 (no tests selected).
proofs: $(VENV)/.installed-dev ## run fault injection tests on real clusters, and the manual's examples
	$(PYTEST) -m '$(PROOFS) and not alone$(AND_GATE)' $(PYTEST_ARGS); first=$$?; \
	$(BIN)/python -m pytest $(call TIMED,-alone) -m 'alone$(AND_GATE)' $(PYTEST_ARGS); \
	case $$first$$? in 00|05|50) ;; [015]1|1[05]) exit 1;; *) exit 2;; esac

simulations: $(VENV)/.installed-dev ## run cluster simulations, exhaustive crash tests and randomized searches
	$(PYTEST) -m '$(SIMULATIONS)$(AND_GATE)' $(PYTEST_ARGS)

stale: $(VENV)/.installed-dev ## check that all tests, benchmarks and long-running scripts import, and planted bugs still apply
	$(PYTEST_IN_TURN) --plant-only $(PYTEST_ARGS)
	$(BIN)/python -m tests.stale

steps-check: $(VENV)/.installed-test ## test steps on any Python version: PYTHON=python3.13 VENV=.venv-3.13
	$(PYTEST) -m 'not planted' $(STEPS) $(PYTEST_ARGS)

# Builds a wheel into a temporary directory. `try NAME` then enters a new directory there.
IN_A_NEW_PLACE = set -e; where=$$(mktemp -d); trap 'rm -rf "$$where"' EXIT; \
	python=$$('$(PYTHON)' -c 'import sys; print(sys.executable)'); \
	try() { echo "== $$1"; mkdir "$$where/$$1"; cd "$$where/$$1"; }; \
	$(UV) build --python "$$python" --wheel --out-dir "$$where"; wheel=$$(echo "$$where"/*.whl)

wheel: .tools/uv/.installed ## install the wheel with pip, and smoke-test it outside the checkout
	@$(IN_A_NEW_PLACE); \
	try pip; "$$python" -m venv venv; \
	venv/bin/python $(PIP_INSTALL) --only-binary :all: --no-binary pysyncobj "$$wheel[all]"; \
	venv/bin/python $(MAIN_JOB)

proto-check: $(PROTO_VENV)/.installed $(VENV)/.installed-dev ## check that the committed stubs are current
	$(PYTEST_IN_TURN) tests/architecture/test_proto.py -m foreign

workflow-check: .tools/actionlint/.installed ## lint the GitHub workflow and .ci with actionlint and ShellCheck
	PATH="$(CURDIR)/.tools/actionlint/bin:$$PATH"; actionlint .github/workflows/*.yml && shellcheck .ci/*

deploy-files: $(VENV)/.installed-dev .tools/.installed ## validate the Helm chart, alerts and proxy configurations; test upgrades and drains on a Kubernetes control plane
ifndef GATE
	@$(MAKE) --no-print-directory .tools/.kubernetes || echo "NOT TESTED on a Kubernetes control plane: etcd or the Kubernetes servers are unavailable"
	@$(MAKE) --no-print-directory .tools/.proxies || echo "NOT TESTED behind nginx and HAProxy, which are unavailable"
	@$(MAKE) --no-print-directory .tools/locust/.installed || echo "NOT TESTED with Locust, which is unavailable"
endif
	PATH="$(CURDIR)/.tools/bin:$$PATH" $(PYTEST_IN_TURN) $(ONLY_GATE) tests/deploy

kafka: $(VENV)/.installed-dev .kafka/.installed $(call UNLESS_GATE,.kafka/programs/.installed .kafka/avro/.installed) .kafka/kcat/.installed ## test the Kafka gateway with Kafka's tools, Connect, kcat and other clients (requires Java 17 and Maven; Go and Node.js optional)
	@for kit in $(call UNLESS_GATE,go node python older); do $(MAKE) --no-print-directory .kafka/$$kit/.installed || \
		echo "NOT TESTED: the programs in $(PROGRAMS)/$$kit, whose tools or libraries are unavailable"; done
	KAFKA_JARS='$(CURDIR)/.kafka' $(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/kafka/test_programs.py tests/integration/kafka/test_older_clients.py tests/integration/kafka/test_tools.py tests/integration/kafka/test_java_programs.py tests/integration/kafka/test_mirror_maker.py tests/integration/kafka/test_racks.py::test_the_java_client_reads_in_its_rack tests/integration/kafka/differential tests/integration/schemas/test_avro_like_java.py

go: $(VENV)/.installed-dev .tools/go/.staticcheck ## check the Go client: vet, staticcheck, integration tests with the race detector, and GO_KILLS=n kills alongside the SDK
	@wrong=$$(gofmt -l client/go bench/go); [ -z "$$wrong" ] || { echo "gofmt would change $$wrong" >&2; exit 1; }
	cd client/go && go vet -race ./... && GOFLAGS=-race '$(CURDIR)/.tools/go/staticcheck' ./...
	GO_CHECK=1 GO_KILLS=$(GO_KILLS) $(BIN)/python -m pytest --quiet $(call TIMED) -rP --numprocesses 2 --dist loadfile $(ONLY_GATE) tests/integration/go $(PYTEST_ARGS)

mqtt: $(VENV)/.installed-dev .mqtt/mosquitto/.installed ## compare the MQTT gateway with Mosquitto; test Mosquitto's clients and bridges, and MQTT.js
	@if $(MAKE) --no-print-directory .mqtt/node/.installed; then export MQTT_JS='$(CURDIR)/.mqtt/node/node_modules'; \
		else echo "NOT TESTED with MQTT.js, which is unavailable"; fi; \
	PATH="$$PATH:$(CURDIR)/.mqtt/mosquitto/bin:$(CURDIR)/.mqtt/mosquitto/sbin" $(PYTEST_IN_TURN) $(ONLY_GATE) \
		tests/integration/gateway/mqtt_peers tests/integration/gateway/test_mqtt_libraries.py $(PYTEST_ARGS)

django: $(VENV)/.installed-databases .tools/postgresql/.installed $(call UNLESS_GATE,.tools/mysql/.installed) ## test Django and SQLAlchemy on PostgreSQL and MySQL; for Django 6: PYTHON=python3.12 VENV=.venv-3.12
ifdef GATE # these files need a separate process, so `stale` skips them
	POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' $(BIN)/python -m pytest -qq --collect-only tests/integration/databases
endif
	POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' MYSQL_BIN='$(CURDIR)/.tools/mysql/bin' $(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/databases $(PYTEST_ARGS)

celery: export REDIS_SERVER = $(CURDIR)/.tools/redis/bin/redis-server
celery: .venv-celery-NEWEST/.ready .tools/redis/.installed ## check that the latest Celery behaves as it does on Redis
	.venv-celery-NEWEST/bin/python -m pytest --quiet $(call TIMED) $(ONLY_GATE) tests/integration/celery/test_like_redis.py $(PYTEST_ARGS)

console: $(VENV)/.installed-dev chromium ## test the console in a browser, and server-sent event libraries; SHOTS=directory saves screenshots
	@if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/sse/.installed; then export SSE_LIBRARIES='$(CURDIR)/.tools/sse'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with server-sent event libraries, which are unavailable"; fi; \
	if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/oidc/.installed; then export OIDC_PROVIDER='$(CURDIR)/.tools/oidc'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with oidc-provider, which is unavailable"; fi; \
	if [ -z '$(GATE)' ] && $(MAKE) --no-print-directory .tools/keycloak/.installed; then export KEYCLOAK_HOME='$(CURDIR)/.tools/keycloak'; \
		elif [ -z '$(GATE)' ]; then echo "NOT TESTED with Keycloak, which is unavailable"; fi; \
	$(PYTEST_IN_TURN) $(ONLY_GATE) tests/integration/console tests/integration/gateway/test_sse_libraries.py $(PYTEST_ARGS)

##@ Only in `.ci/run full`

planted: $(VENV)/.installed-dev ## check that the simulations find every planted bug; PLANTED_SINCE=commit runs only those that later changes affect
	$(PYTEST) -m planted $(if $(PLANTED_SINCE),--planted-since=$(PLANTED_SINCE)) $(PYTEST_ARGS)

pythons: $(VENV)/.installed-test ## run interpreter-dependent tests: PYTHON=python3.13 VENV=.venv-3.13
	$(PYTEST) -m 'pythons and not portable and not simulations and not planted and not foreign' $(PYTEST_ARGS)

systems: $(VENV)/.installed-dev ## run type checks and simulations for macOS and Windows
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin client/src broker/src
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent client/src
	$(PYTEST_IN_TURN) tests/integration/systems $(PYTEST_ARGS)

systemd: $(VENV)/.installed-dev .tools/machine/.installed ## test the systemd recipes in containers, with reboots, faults and an upgrade (requires root)
	MACHINE_IMAGE='$(CURDIR)/.tools/machine' $(PYTEST_IN_TURN) -rP tests/machines $(PYTEST_ARGS)

connector-tools: .kafka/.installed .kafka/connectors/debezium/.installed .kafka/connectors/iceberg/.installed .tools/postgresql/.installed

connectors: $(VENV)/.installed-dev connector-tools ## test the Debezium and Iceberg sink recipes with fault injection (requires Java 17, Maven and curl)
	KAFKA_JARS='$(CURDIR)/.kafka' KAFKA_CONNECTORS='$(CURDIR)/.kafka/connectors' POSTGRES_BIN='$(CURDIR)/.tools/postgresql/bin' \
		$(PYTEST_IN_TURN) tests/integration/kafka/test_connectors.py $(PYTEST_ARGS)

wagtail-check: .venv-wagtail/.ready ## test the Wagtail recipe; for Django 6: PYTHON=python3.12
	.venv-wagtail/bin/python -m pytest --quiet tests/integration/applications/test_wagtail.py $(PYTEST_ARGS)

agents-check: .venv-agents/.ready ## test the LangGraph and OpenAI Agents SDK recipes
	.venv-agents/bin/python -m pytest --quiet tests/integration/applications/test_agent_frameworks.py $(PYTEST_ARGS)

airflow-check: $(VENV)/.installed-dev .venv-airflow/.ready ## test the Airflow recipe by running a DAG with CeleryExecutor
	$(PYTEST_IN_TURN) tests/integration/celery/test_airflow.py $(PYTEST_ARGS)

old-celery: .venv-celery-OLDEST/.ready ## test the oldest supported Celery release
	.venv-celery-OLDEST/bin/python -m pytest --quiet $(call TIMED) $(SIDE_BY_SIDE) tests/integration/celery -k 'not judge' $(PYTEST_ARGS)

# On Alpine and older macOS, `all` omits `kafka`: see deploy/hooks.py. pysyncobj has no wheel, but is pure Python.
dependencies-check: .tools/uv/.installed ## check that dependencies have wheels for every platform, on the oldest and newest Python
	@set -e; for version in 3.11 3.15; do \
		for system in $(foreach cpu,x86_64 aarch64,$(cpu)-manylinux_2_28 $(cpu)-unknown-linux-musl $(cpu)-apple-darwin $(cpu)-apple-darwin@13.0) x86_64-pc-windows-msvc; do \
			case $$system in *musl|*@*) extras=backup,broker,cli,http,mqtt,schemas,tracing;; *) extras=all;; esac; \
			case $$system in *@*) macos=$${system#*@};; *) macos=15.0;; esac; \
			echo "millpond[$$extras] @ ." | MACOSX_DEPLOYMENT_TARGET=$$macos $(UV) pip compile - --python .tools/uv/bin/python --python-version $$version \
				--python-platform $${system%@*} --only-binary :all: --no-binary pysyncobj,millpond >/dev/null || { echo "on $$system" >&2; exit 1; }; \
		done; echo "wheels are available for Python $$version"; done

installations: dependencies-check ## smoke-test the oldest dependencies with uv, and a git installation with uvx
	@$(IN_A_NEW_PLACE); \
	try lowest; $(UV) venv --python "$$python" venv; \
	$(UV) pip install --python venv --resolution lowest-direct --requirements '$(CURDIR)/pyproject.toml' --extra all --extra test; \
	$(UV) pip install --python venv --no-deps "$$wheel"; \
	venv/bin/python $(MAIN_JOB); \
	(cd '$(CURDIR)' && "$$where/lowest/venv/bin/python" -m pytest --quiet $(ON_THE_LOWEST)); \
	if [ ! -e '$(CURDIR)/.git' ]; then echo "NOT TESTED from git: this copy has no history"; exit; fi; \
	try uvx; $(UV) tool run --python "$$python" --from 'millpond[all] @ git+file://$(CURDIR)' python $(MAIN_JOB)

protobuf-check: $(VENV)/.installed-dev ## load the stubs on the oldest and newest supported protobuf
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

grpc-check: $(VENV)/.installed-dev ## check our gRPC options against the oldest and newest supported grpcio
	@for wanted in '$(GRPCIO_OLDEST)' '$(GRPCIO_NEWEST)'; do \
		where=$$(mktemp -d) && $(BIN)/python $(PIP_INSTALL) --no-deps --target "$$where" "$$wanted" && \
		PYTHONPATH="$$where" $(BIN)/python -c 'import grpc; print("grpcio", grpc.__version__)' && \
		PYTHONPATH="$$where" $(PYTEST_IN_TURN) tests/architecture/test_grpc_options.py; \
		status=$$?; rm -rf "$$where"; [ $$status -eq 0 ] || exit $$status; \
	done

pydantic-check: $(VENV)/.installed-dev ## test models in streams, schemas and tasks on the oldest supported Pydantic
	@set -e; where=$$(mktemp -d); trap 'rm -rf "$$where"' EXIT; \
	$(UV) pip install --python $(BIN)/python --target "$$where" '$(PYDANTIC_OLDEST)'; \
	PYTHONPATH="$$where" $(BIN)/python -c 'import pydantic; print("pydantic", pydantic.VERSION)'; \
	PYTHONPATH="$$where" $(PYTEST_IN_TURN) $(ON_OLDEST_PYDANTIC)

##@ Releases

release: $(VENV)/.installed-dev ## build and verify release artifacts in dist/, without publishing
	@$(MAKE) --no-print-directory .tools/.installed || true
	UV_SYSTEM_CERTS=1 PATH="$(UV_HOME)/bin:$(CURDIR)/.tools/bin:$$PATH" $(BIN)/python -m deploy.release $(RELEASE_ARGS)

address: ## set the public repository: URL=https://HOST/OWNER/NAME IMAGE=REGISTRY/NAME
	@'$(PYTHON)' -m deploy.address "$$URL" --image "$$IMAGE"

##@ Long-running tests

search: $(VENV)/.installed-dev ## run everything randomized with new seeds, before releases or after large changes: SEARCH_SEEDS=n per simulation
	@first=$(if $(filter file,$(origin FIRST)),$$(($$(date +%s) * 1000)),$(FIRST)); failed=; \
	try() { told="make$$(printf " '%s'" "$$@")"; echo "== $$told"; $(MAKE) --no-print-directory "$$@" || failed="$$failed\n  $$told"; }; \
	for simulation in mixed 'mixed --tasks' 'mixed --order' 'mixed --standby' cluster 'cluster --group' 'cluster --queue' log-loss keys repairs growth erasures tasks bodies 'bodies --wild' 'bodies --sends' 'bodies --sends --wild' bulk raft; do \
		try sim SIM_ARGS="$$simulation --first $$first --seeds $(SEARCH_SEEDS)"; done; \
	try search-tests FIRST=$$first; \
	try storage-fuzz EXAMPLES=$$((10 * $(SEARCH_SEEDS))); \
	for commit in $(SEARCH_FROM); do try upgrade FROM=$$commit; done; \
	try bank MINUTES=1 SEED=$$first; \
	try task-kills MINUTES=1 SEED=$$first; \
	[ -z "$$failed" ] || { printf "FAILED:$$failed\n"; exit 1; }

search-tests: $(VENV)/.installed-dev ## run only the `search` tests (seeds start at FIRST) and Hypothesis tests (new examples)
	SEARCH_FIRST=$(FIRST) $(PYTEST) --timeout=1800 -m 'search or hypothesis' $(PYTEST_ARGS)

sim: $(VENV)/.installed-dev ## list simulations, or run one: SIM_ARGS="mixed --seeds 300" or "raft --seed 7"
	$(BIN)/python -m tests.sim $(SIM_ARGS)

storage-fuzz: $(VENV)/.installed-dev ## fuzz the log on a simulated disk: EXAMPLES=n
	@if EXAMPLES=$(EXAMPLES) $(BIN)/python -m pytest --quiet --timeout=0 tests/property/test_log.py; \
	then result=clean; else result=FAILED; fi; \
	echo "$$(date -u +%F) $$($(BIN)/python deploy/version.py) storage-fuzz EXAMPLES=$(EXAMPLES) $$result"; [ $$result = clean ]

upgrade: $(VENV)/.installed-dev ## test a three-broker rolling upgrade under load from the last release (or FROM=a later commit), verifying every record
	$(BIN)/python -m tests.upgrade $(if $(FROM),--commit $(FROM))

bank: $(VENV)/.installed-dev ## repeatedly kill the bank example and its brokers: MINUTES=n SEED=n
	$(BIN)/python -m tests.chaos.bank --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

task-kills: $(VENV)/.installed-dev ## repeatedly kill task workers, callers and brokers: MINUTES=n SEED=n
	$(BIN)/python -m tests.chaos.tasks --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

soak: $(VENV)/.installed-dev ## run all client workloads concurrently to find memory, file descriptor and thread leaks: MINUTES=n
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

stalled: $(VENV)/.installed-dev ## run all tests with intermittent machine stalls (requires root and cgroups)
	$(BIN)/python -m tests.stalled $(PYTEST) -m '' $(PYTEST_ARGS)

jaeger-check: $(VENV)/.installed-dev .tools/jaeger/jaeger ## test the Jaeger recipe (requires Go; building Jaeger takes minutes)
	JAEGER='$(CURDIR)/.tools/jaeger/jaeger' $(PYTEST_IN_TURN) tests/integration/monitoring/test_jaeger.py

wine-check: $(VENV)/.installed-dev .wine/.installed ## test the SDK and CLI on Windows Python against a local broker (requires Wine and micromamba)
	$(WINE) WINDOWS_PYTHON='$(CURDIR)/.wine/python/python.exe' $(BIN)/python -m pytest --quiet tests/integration/systems/test_windows.py $(PYTEST_ARGS)

##@ Benchmarks

# What a benchmark needs besides millpond, and how it starts if it is not a module of its name.
BENCH_TOOLS_kafka := .kafka/.installed
BENCH_TOOLS_tasks := .peers/.servers
BENCH_TOOLS_steps := .tools/postgresql/.installed .peers/temporal/.installed
BENCH_TOOLS_streams := .tools/postgresql/.installed
BENCH_PACKAGES_tasks := 'redis[hiredis]>=5.2,<8' 'pika>=1.3,<2' 'dramatiq>=2,<3'
BENCH_PACKAGES_compare := $(BENCH_PACKAGES_tasks) 'nats-py>=2.10,<3' 'orjson>=3.10,<4'
BENCH_PACKAGES_steps := 'dbos>=3.9,<4' 'temporalio>=1.10,<2'
BENCH_PACKAGES_streams := 'dbos>=3.9,<4'
BENCH_COMMAND_ := bench --json bench.json
BENCH_COMMAND_kafka := bench kafka

bench: $(VENV)/.installed-dev $(BENCH_TOOLS_$(BENCH)) ## write bench.json, or run one benchmark with its peers: BENCH=tasks, steps, streams, kafka, go_client or cloud; BENCH_ARGS=--help
	$(if $(BENCH_PACKAGES_$(BENCH)),$(BIN)/python $(PIP_INSTALL) $(BENCH_PACKAGES_$(BENCH)))
	PATH="$$PATH:$(CURDIR)/.peers/conda/bin:$(CURDIR)/.peers/temporal/bin:$(CURDIR)/.tools/postgresql/bin" \
		$(BIN)/python -m $(or $(BENCH_COMMAND_$(BENCH)),bench.$(BENCH)) $(BENCH_ARGS)

failover: $(VENV)/.installed-dev ## SIGKILL a leader KILLS=n times, measure failover time, and check for lost records
	$(BIN)/python -m bench.failover --kills $(KILLS)

WITH_PEERS = PATH="$(CURDIR)/.peers:$$PATH:$(CURDIR)/.peers/conda/bin" $(BIN)/python

peers: $(VENV)/.installed-dev
	-@$(MAKE) --no-print-directory --keep-going .kafka/.installed .peers/.nats .peers/.servers
	$(BIN)/python $(PIP_INSTALL) $(BENCH_PACKAGES_compare)

compare: peers ## benchmark against Kafka, NATS, Redis and RabbitMQ, if available, and write compare.json (20 minutes; CLOUD=1 slows the disk; COMPARE_ARGS=--help)
	$(WITH_PEERS) -m bench.compare --json compare.json $(ON_CLOUD) $(COMPARE_ARGS)

# If a part fails, the others are still measured. The last step rejects an incomplete run.
figures: peers ## regenerate the results in docs/about/benchmarks.md and the README (about 30 minutes, on an idle machine); RESUME=1 continues the last run
	@$(if $(RESUME),,rm -rf build/figures;) mkdir -p build/figures
	-$(WITH_PEERS) -m bench.compare --resume --json build/figures/compare.json
	-$(WITH_PEERS) -m bench.tasks --resume --json build/figures/tasks.json
	-$(BIN)/python -m bench.targets --resume --json build/figures/targets.json
	$(BIN)/python -m bench.compare.page

##@ Generated files

constraints: .tools/uv/.installed ## pin new dependencies in constraints.txt; UPGRADE=1 upgrades all pins
	$(UV) pip compile pyproject.toml --all-extras --universal --python .tools/uv/bin/python --python-version 3.11 --no-annotate \
		--custom-compile-command 'make constraints' --output-file constraints.txt $(if $(UPGRADE),--upgrade)

generate: proto go-proto docs ## run every generator: the Python and Go stubs, the reference, and copied docstrings

proto: $(PROTO_VENV)/.installed ## regenerate the protobuf stubs (deterministic)
	cd proto && for stubs in $(STUBS); do root=../$${stubs%%/src/*}/src; \
		../$(PROTO_VENV)/bin/python -m grpc_tools.protoc --proto_path=. --python_out=$$root --pyi_out=$$root \
		$${stubs#*/src/}/*.proto || exit 1; done

go-proto: $(PROTO_VENV)/.installed .tools/go/.generators ## regenerate the Go client stubs
	cd proto && PATH="$(CURDIR)/.tools/go:$$PATH" ../$(PROTO_VENV)/bin/python -m grpc_tools.protoc --proto_path=. \
		$(foreach plugin,go go-grpc,--$(plugin)_out=../client/go --$(plugin)_opt=module=$(GO_MODULE) \
			$(foreach file,$(GO_PROTOS),--$(plugin)_opt=M$(file)=$(GO_MODULE)/internal/pb)) $(GO_PROTOS)

console-picture: $(VENV)/.installed-dev chromium ## retake the manual's console screenshots (two minutes)
	$(BIN)/python -m tests.integration.console.picture

console-libraries: ## download the console libraries listed in vendor/libraries.toml (requires npm)
	'$(PYTHON)' deploy/console/vendor.py

# One stamp file per package set. An interrupted installation leaves no stamp, so it is retried.
$(VENV)/.created:
	@command -v '$(PYTHON)' >/dev/null || { echo "$(PYTHON) was not found: install Python 3.11 or later \
	(Debian, Ubuntu: apt install python3 python3-venv), or select an interpreter: make PYTHON=…" >&2; exit 1; }
	@'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "$(PYTHON) is not Python 3.11 \
	or later: install and select a newer version: make PYTHON=python3.12" >&2; exit 1; }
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
