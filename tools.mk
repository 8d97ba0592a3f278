# Installs third-party tools for checks and benchmarks on first use. Included by the Makefile.

.tools/uv/.installed:
	'$(PYTHON)' -m venv --clear $(@D)
	$(@D)/bin/python $(PIP_INSTALL) 'uv>=0.13,<1'
	@touch $@

# Install a missing Python version from conda-forge: make .tools/python-3.15/.installed
.tools/python-%/.installed:
	micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge 'python=$*'
	@touch $@

# Use the system helm and promtool, or unpack them from conda-forge and Debian.
# Some Debian and Ubuntu releases package promtool separately.
.tools/.installed:
	@mkdir -p .tools/bin
	@command -v helm >/dev/null || micromamba create --yes --quiet --prefix .tools/conda --channel conda-forge kubernetes-helm
	@command -v helm >/dev/null || ln -sf ../conda/bin/helm .tools/bin/helm
	@command -v promtool >/dev/null || { cd .tools && apt-get download prometheus && { apt-get download promtool 2>/dev/null || true; } && \
		for package in prom*.deb; do dpkg -x "$$package" debian; done && \
		ln -sf ../debian/usr/bin/promtool ../debian/usr/bin/prometheus bin && bin/promtool --version >/dev/null; }
	@touch $@

# Use the system's Kubernetes control plane binaries, or install them from conda-forge. No nodes are needed.
CONTROL_PLANE := etcd kube-apiserver kube-controller-manager kubectl
.tools/.kubernetes:
	@mkdir -p .tools/bin
	@for program in $(CONTROL_PLANE); do command -v $$program >/dev/null && continue; \
		[ -x .tools/kubernetes/bin/$$program ] || micromamba create --yes --quiet --prefix '$(CURDIR)/.tools/kubernetes' \
			--channel conda-forge etcd kubernetes-server kubernetes-client || exit 1; \
		ln -sf ../kubernetes/bin/$$program .tools/bin/$$program; done
	@touch $@

# Use the system nginx and HAProxy, or unpack the Debian packages so that no service starts.
.tools/.proxies:
	@mkdir -p .tools/bin .tools/proxies
	@set -e; cd .tools/proxies; for program in nginx haproxy; do command -v $$program >/dev/null && continue; \
		apt-get download $$(apt-get install --simulate --no-install-recommends $$program | awk '/^Inst lib/ {print $$2}') $$program; \
		for package in *.deb; do dpkg -x "$$package" .; done; \
		printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$$@"\n' "$$PWD/usr/lib/$$(uname -m)-linux-gnu:$$PWD/usr/lib" "$$PWD/usr/sbin/$$program" > $$program; \
		chmod +x $$program; ./$$program -v; mv $$program ../bin; done
	@touch $@

# Locust gets a separate environment because it pulls in gevent and many other packages.
.tools/locust/.installed: | .tools/uv/.installed
	$(UV) venv --clear --python '$(PYTHON)' $(@D)
	$(UV) pip install --python $(@D) 'locust>=2.32,<3'
	@mkdir -p .tools/bin && ln -sf ../locust/bin/locust .tools/bin/locust
	@touch $@

# A Debian root filesystem for `make systemd`, plus wheels, since the container has no network.
MACHINE_PACKAGES := systemd,systemd-sysv,dbus,python3,python3-venv,openssh-server,openssh-client,sudo,procps
.tools/machine/.system:
	@[ "$$(id -u)" -eq 0 ] || { echo "systemd containers require root" >&2; exit 1; }
	@{ command -v systemd-nspawn && command -v debootstrap && command -v ip; } >/dev/null || { apt-get update -qq && \
		DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends systemd-container debootstrap iproute2; }
	rm -rf $(@D)/root && mkdir -p $(@D)
	unshare --mount debootstrap --variant=minbase --include=$(MACHINE_PACKAGES) bookworm $(@D)/root >$(@D)/debootstrap.log
	rm -f $(@D)/root/var/cache/apt/archives/*.deb
	@touch $@

.tools/machine/.installed: .tools/machine/.system pyproject.toml constraints.txt | $(VENV)/.created
	@$(BIN)/python -c 'import sys; sys.exit(sys.version_info[:2] != (3, 11))' || { echo "the container's wheels require Python 3.11" >&2; exit 1; }
	rm -rf $(@D)/wheels
	$(BIN)/python -m pip wheel --quiet --disable-pip-version-check $(PINNED) --wheel-dir $(@D)/wheels '.[all]' hatchling
	rm $(@D)/wheels/millpond-*.whl
	@touch $@

# Use the system PostgreSQL (not on PATH in Debian), or install it from conda-forge.
.tools/postgresql/.installed:
	@rm -rf $(@D); own=$$(command -v initdb || ls /usr/lib/postgresql/*/bin/initdb 2>/dev/null | tail -n 1); \
	if [ -n "$$own" ]; then mkdir -p $(@D) && ln -s "$$(dirname "$$(realpath "$$own")")" $(@D)/bin; \
	else micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge postgresql; fi
	@touch $@

.venv-wagtail/.ready: pyproject.toml | .tools/uv/.installed
	$(UV) venv --clear --python '$(PYTHON)' $(@D)
	$(UV) pip install --python $(@D) --editable '.[all,test]' 'wagtail>=8,<9'
	@touch $@

.venv-agents/.ready: pyproject.toml | .tools/uv/.installed
	$(UV) venv --clear --python '$(PYTHON)' $(@D)
	$(UV) pip install --python $(@D) --editable '.[all,test]' 'langgraph>=1.3,<2' langgraph-checkpoint-sqlite 'openai-agents>=0.30,<0.31'
	@touch $@

.venv-celery-%/.ready: pyproject.toml Makefile | .tools/uv/.installed
	$(UV) venv --clear --python '$(PYTHON)' $(@D)
	$(UV) pip install --python $(@D) --editable '.[all,celery,test]' gevent $(foreach each,$(CELERY_$*),'$(each)')
	@touch $@

# Use the system Redis, or install it from conda-forge.
.tools/redis/.installed:
	@rm -rf $(@D); if own=$$(command -v redis-server); then mkdir -p $(@D)/bin && ln -s "$$own" $(@D)/bin; \
	else micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge redis-server; fi
	@touch $@

# Compose v2. Set DOCKER_CONFIG to this directory so `docker` finds it.
.tools/compose/.installed:
	rm -rf $(@D) && micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge 'docker-compose=2'
	ln -s bin $(@D)/cli-plugins
	@touch $@

.tools/actionlint/.installed:
	rm -rf $(@D) && micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge actionlint shellcheck
	@touch $@

.tools/jaeger/jaeger:
	rm -rf $(@D) && mkdir -p $(@D) && cd $(@D) && go mod init jaeger \
		&& go get -tool github.com/jaegertracing/jaeger/cmd/jaeger@v1.75.0 \
		&& go build -o jaeger github.com/jaegertracing/jaeger/cmd/jaeger

.tools/mysql/.installed:
	rm -rf $(@D) && micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge mysql-server
	@touch $@

.tools/go/.staticcheck:
	GOBIN='$(CURDIR)/$(@D)' go install honnef.co/go/tools/cmd/staticcheck@v0.8.2
	@touch $@

.tools/go/.generators:
	GOBIN='$(CURDIR)/$(@D)' go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
	GOBIN='$(CURDIR)/$(@D)' go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
	@touch $@

.peers/.nats:
	GOBIN='$(CURDIR)/.peers' go install github.com/nats-io/nats-server/v2@v2.11.4
	@touch $@

.peers/temporal/.installed:
	rm -rf $(@D) && micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge temporalio-cli
	@touch $@

# Use the system Redis and RabbitMQ, or install them from conda-forge.
.peers/.servers:
	@mkdir -p .peers
	@missing=$$(for server in redis-server rabbitmq-server; do command -v $$server >/dev/null || echo $$server; done); \
		[ -z "$$missing" ] || micromamba create --yes --quiet --prefix '$(CURDIR)/.peers/conda' --channel conda-forge $$missing
	@touch $@

.kafka/.installed: bench/kafka.xml $(VENV)/.installed-dev
	mvn --quiet --batch-mode --file $< dependency:copy-dependencies -DoutputDirectory='$(CURDIR)/.kafka'
	$(BIN)/python $(PIP_INSTALL) 'confluent-kafka>=2.11,<3'
	@touch $@

.kafka/programs/.installed: tests/integration/kafka/programs/java/pom.xml
	mvn --quiet --batch-mode --file $< dependency:copy-dependencies -DoutputDirectory='$(CURDIR)/.kafka/programs'
	@touch $@

.kafka/avro/.installed: tests/integration/schemas/java/pom.xml
	mvn --quiet --batch-mode --file $< dependency:copy-dependencies -DoutputDirectory='$(CURDIR)/.kafka/avro'
	@touch $@

.kafka/connectors/%/.installed: tests/integration/kafka/connectors/%.xml
	rm -rf $(@D) && mvn --quiet --batch-mode --file $< dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory='$(CURDIR)/$(@D)'
	@touch $@

# Use the system kcat, or unpack the Debian package.
.kafka/kcat/.installed:
	@mkdir -p .kafka/kcat/bin
	@command -v kcat >/dev/null || { cd .kafka/kcat && apt-get download kcat librdkafka1 libyajl2 && \
		for package in *.deb; do dpkg -x "$$package" debian; done && ln -sf ../debian/usr/bin/kcat bin; }
	@touch $@

# Programs that use other Kafka clients. tests/integration/kafka/test_programs.py runs them if installed.
PROGRAMS := tests/integration/kafka/programs
.kafka/go/.installed: $(wildcard $(PROGRAMS)/go/*/*)
	for module in $(PROGRAMS)/go/*/; do GOBIN='$(CURDIR)/.kafka/go' go -C "$$module" install . || exit 1; done
	@touch $@

.kafka/node/.installed: $(PROGRAMS)/node/package.json
	mkdir -p $(@D) && cp $< $(@D) && npm install --prefix $(@D) --silent --no-audit --no-fund --ignore-scripts
	@touch $@

.kafka/python/.installed: $(PROGRAMS)/python/requirements.txt
	'$(PYTHON)' -m venv --clear $(@D)
	$(@D)/bin/python $(PIP_INSTALL) --requirement $<
	@touch $@

# PyPI has confluent-kafka 1.x wheels only for end-of-life Python versions.
.kafka/older/.installed: $(PROGRAMS)/older/requirements.txt
	rm -rf $(@D) && micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge python=3.11 pip python-confluent-kafka=1.9.2
	$(@D)/bin/python $(PIP_INSTALL) --requirement $<
	@touch $@

# Server-sent event libraries for Python and Node.js.
SSE_PEERS := tests/integration/gateway/sse_peers
.tools/sse/.installed: $(SSE_PEERS)/requirements.txt $(SSE_PEERS)/package.json
	'$(PYTHON)' -m venv --clear $(@D)
	$(@D)/bin/python $(PIP_INSTALL) --requirement $<
	cp $(SSE_PEERS)/package.json $(@D) && npm install --prefix $(@D) --silent --no-audit --no-fund --ignore-scripts
	@touch $@

# Disabling these two DLLs stops Wine from offering to download Mono and Gecko.
WINE := WINEPREFIX='$(CURDIR)/.wine/prefix' WINEDLLOVERRIDES='mscoree,mshtml=' WINEDEBUG=-all
# pip evaluates markers for the host, so list colorama (a Windows-only click dependency) explicitly.
.wine/.installed: pyproject.toml | $(VENV)/.created
	@command -v wine >/dev/null || { echo "wine was not found (Debian, Ubuntu: apt install wine wine64)" >&2; exit 1; }
	rm -rf .wine
	CONDA_OVERRIDE_WIN=10 micromamba create --yes --quiet --prefix '$(CURDIR)/.wine/python' --platform win-64 --channel conda-forge python=3.12
	$(BIN)/python -c 'import tomllib; p = tomllib.load(open("pyproject.toml", "rb")); \
		print(*(each.partition(";")[0] for each in p["project"]["dependencies"] + p["tool"]["hatch"]["metadata"]["hooks"]["custom"]["extras"]["cli"]), sep="\n")' > .wine/requirements.txt
	$(BIN)/python $(PIP_INSTALL) --target .wine/python/Lib/site-packages --platform win_amd64 --python-version 3.12 \
		--only-binary :all: --requirement .wine/requirements.txt colorama pytest
	$(WINE) wine winecfg -v win10
	@touch $@

# An identity provider for testing console sign-in.
.tools/oidc/.installed: tests/integration/console/provider/package.json
	mkdir -p $(@D) && cp $< $(@D) && npm install --prefix $(@D) --silent --no-audit --no-fund --ignore-scripts
	@touch $@

KEYCLOAK := 26.4.7
.tools/keycloak/.installed:
	mvn --quiet --batch-mode dependency:copy -Dartifact=org.keycloak:keycloak-quarkus-dist:$(KEYCLOAK):tar.gz -DoutputDirectory='$(CURDIR)/$(@D)'
	cd $(@D) && tar --strip-components 1 -xzf *.tar.gz && rm *.tar.gz
	@touch $@

# Use the system Chromium, or install Debian's. This requires root: it has too many dependencies to just unpack.
chromium:
	@command -v chromium || command -v chromium-browser || command -v google-chrome || \
		{ [ "$$(id -u)" -eq 0 ] && apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends chromium fonts-dejavu-core; } || \
		{ echo "Chromium was not found (Debian: apt install chromium)" >&2; exit 1; }

# Use the system Mosquitto and its clients, or install them from conda-forge.
.mqtt/mosquitto/.installed:
	@{ command -v mosquitto && command -v mosquitto_pub; } >/dev/null || \
		micromamba create --yes --quiet --prefix '$(CURDIR)/$(@D)' --channel conda-forge mosquitto
	@mkdir -p $(@D) && touch $@

.mqtt/node/.installed: tests/integration/gateway/mqtt_peers/package.json
	mkdir -p $(@D) && cp $< $(@D) && npm install --prefix $(@D) --silent --no-audit --no-fund --ignore-scripts
	@touch $@

$(PROTO_VENV)/.installed: Makefile
	'$(PYTHON)' -m venv --clear $(PROTO_VENV)
	$(PROTO_VENV)/bin/python $(PIP_INSTALL) '$(PROTO_TOOLS)'
	@touch $@

# Airflow gets a separate environment because it pins many packages. Its Celery provider 3.26 cannot import Celery 5.7.
.venv-airflow/.ready: pyproject.toml | .tools/uv/.installed
	$(UV) venv --clear --python '$(PYTHON)' $(@D)
	$(UV) pip install --python $(@D) --editable '.[celery]' 'apache-airflow-providers-celery>=3.13,<4' 'apache-airflow>=3.1,<4' 'celery<5.7'
	@touch $@
