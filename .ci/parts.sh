#!/usr/bin/env bash
# Defines the parts of `.ci/run`, which calls this script with a part name and sets GATE=1 for the gate.
set -euo pipefail

# The system Python may be built without optimizations. The conda-forge build takes 25% less time.
FASTER_PYTHON=$PWD/.tools/python-3.11/bin/python
OLDEST_PYTHON=3.11
BETWEEN_PYTHONS=(3.12 3.13 3.14)
NEWEST_PYTHON=3.15
CONTAINERS=(PROJECT=millpond-ci PORT=27070)

# `.ci/run` repeats these messages, and the Makefile's, in its summary.
not_tested() { echo "NOT TESTED $*"; }

# Install shared dependencies before any parts run concurrently.
part_prepare() {
    make .tools/python-3.11/.installed || true
    use_faster_python
    make .venv/.installed-dev
}

use_faster_python() {
    [ ! -x "$FASTER_PYTHON" ] || export PYTHON=$FASTER_PYTHON
}

# Print the path to the given Python version, or nothing if it is unavailable.
# Run each candidate, because an executable on PATH may be a shim with no interpreter.
find_python() {
    local candidate
    make ".tools/python-$1/.installed" >&2 || true
    for candidate in "$PWD/.tools/python-$1/bin/python" "python$1"; do
        if "$candidate" -c '' 2>/dev/null; then
            echo "$candidate"
            return
        fi
    done
}

# --- also in the gate ---------------------------------------------------------------------------------------------

part_test() { make test; }

part_simulations() { nice -n 19 make simulations WORKERS=2; }

part_integration() { make integration; }

part_proofs() { make proofs WORKERS=3; } # three clusters saturate two cores; a fourth would starve them

part_demo() { make demo; }

part_wheel() { make wheel; }

part_docs() { make docs proto-check; }

part_stale() { make stale; }

part_celery() { make celery; }

part_deploy_files() {
    if make .tools/.installed; then
        make deploy-files
    else
        not_tested "the Helm chart and alerts: helm or promtool is unavailable"
    fi
    if make .tools/actionlint/.installed; then
        make workflow-check
    else
        not_tested "the GitHub workflow: actionlint is unavailable"
    fi
}

part_kafka() {
    local status=0
    if ! command -v java >/dev/null || ! command -v mvn >/dev/null; then
        not_tested "with Kafka's tools and other clients: Java or Maven is not installed"
    elif ! make .kafka/kcat/.installed; then
        not_tested "with Kafka's tools and other clients: kcat is unavailable"
    else
        timeout --foreground 300 make .kafka/.installed || status=$? # Maven is slow to time out on an unresponsive repository
        if [ "$status" -eq 124 ]; then
            not_tested "with Kafka's tools and other clients: the Maven repository is not responding"
            return
        fi
        [ "$status" -eq 0 ] || return "$status"
        make kafka
    fi
}

part_go() {
    if command -v go >/dev/null && go -C client/go list -m >/dev/null; then
        make go
    else
        not_tested "the Go client: the Go version in client/go/go.mod is unavailable"
    fi
}

part_mqtt() {
    if make .mqtt/mosquitto/.installed; then
        make mqtt
    else
        not_tested "with Mosquitto, its clients or MQTT.js: Mosquitto is unavailable"
    fi
}

# Python 3.11 uses Django 5.2 with the django-tasks package.
part_django() {
    local servers=(.tools/postgresql/.installed)
    [ -n "${GATE:-}" ] || servers+=(.tools/mysql/.installed)
    if make "${servers[@]}"; then
        make django
    else
        not_tested "with Django and SQLAlchemy: PostgreSQL or MySQL is unavailable"
    fi
}

part_console() {
    if make chromium; then
        make console
    else
        not_tested "the console: Chromium is unavailable"
    fi
}

# Run a target with the given Python version: VERSION TARGET [VARIABLE=VALUE…]
make_with_python() {
    local python
    python=$(find_python "$1")
    if [ -n "$python" ]; then
        make "${@:2}" PYTHON="$python" VENV=".venv-$1"
    else
        not_tested "on Python $1 (make $2): not available locally or from conda-forge"
    fi
}

# Steps depend on how each version runs coroutines. Other failures on intermediate versions
# almost always show up on the oldest or newest version too.
part_pythons() {
    local version few="tests/unit/sdk/transport tests/unit/sdk/runtime tests/integration/sync/test_sync.py"
    make_with_python "$NEWEST_PYTHON" steps-check
    [ -z "${GATE:-}" ] || return 0
    make_with_python "$OLDEST_PYTHON" steps-check
    for version in "${BETWEEN_PYTHONS[@]}"; do
        make_with_python "$version" steps-check
        make_with_python "$version" pythons WORKERS=0 PYTEST_ARGS="$few ${PYTEST_ARGS:-}"
    done
    make_with_python "$NEWEST_PYTHON" pythons
}

# --- only in the full run -----------------------------------------------------------------------------------------

# Succeed if Docker is running or can be started.
has_docker() {
    local maker=../shared/bin/docker-up
    if ! docker info >/dev/null 2>&1 && [ -x "$maker" ]; then
        "$maker" || true
    fi
    docker info >/dev/null 2>&1 || return 1
    export MILLPOND_BUILD_NETWORK=host # builds may need this to reach the package index; otherwise it is harmless
}

remove_containers() { make down VOLUMES=1 "${CONTAINERS[@]}"; }

part_containers() {
    if ! has_docker; then
        not_tested "in containers: Docker is unavailable"
        return
    fi
    if ! docker compose version >/dev/null 2>&1; then
        if make .tools/compose/.installed; then
            export DOCKER_CONFIG=$PWD/.tools/compose
        else
            not_tested "with Compose v2, which is unavailable"
        fi
    fi
    command -v docker-compose >/dev/null || not_tested "with Compose 1.29, which is not installed here"
    make containers
}

# Use the cluster in TEST_KUBECONFIG, or create one with a local script if available. KUBECONFIG is ignored.
part_kubernetes() {
    local maker=$PWD/../shared/bin/kube-up
    if [ -z "${TEST_KUBECONFIG:-}" ] && [ ! -x "$maker" ]; then
        not_tested "on a real kubelet: set TEST_KUBECONFIG (see docs/internals/contributing.md)"
    elif [ -z "${TEST_KUBECONFIG:-}" ] && ! PATH=$PATH:/usr/sbin command -v nft >/dev/null; then
        not_tested "on a real kubelet: a local cluster requires nft (apt install nftables)"
    elif ! has_docker; then
        not_tested "on a real kubelet: Docker is required to build the images"
    elif [ -n "${TEST_KUBECONFIG:-}" ]; then
        make kubernetes
    else
        check_on_own_kubernetes "$maker"
    fi
}

# shellcheck disable=SC2016,SC2064 # expand the trap's argument now; only the inner shell has the cluster's KUBECONFIG
check_on_own_kubernetes() {
    "$1" run true 2>/dev/null || trap "${1@Q} down" EXIT # leave an already running cluster up: it is not ours
    if "$1" up; then
        TEST_LOAD_IMAGES="${1@Q} load" "$1" run sh -c 'TEST_KUBECONFIG=$KUBECONFIG make kubernetes'
    else
        not_tested "on a real kubelet: this machine cannot start one"
    fi
}

part_planted() { nice -n 19 make planted WORKERS=2; }

part_systems() { make systems; }

part_systemd() {
    if ! make .tools/machine/.installed; then
        not_tested "under a real systemd: requires root, systemd-nspawn and Debian packages"
    elif ! unshare --mount --net --pid --cgroup --fork true; then
        not_tested "under a real systemd: this machine does not allow container namespaces"
    else
        make systemd
    fi
}

# Wagtail is tested on Django 6, which needs Python 3.12.
part_applications() {
    local python
    python=$(find_python 3.12)
    [ -n "$python" ] || not_tested "with Wagtail on Django 6: Python 3.12 is unavailable"
    make airflow-check agents-check
    make wagtail-check ${python:+PYTHON="$python"}
}

part_old_celery() { make old-celery; }

part_connectors() {
    local program
    for program in java mvn curl; do
        if ! command -v "$program" >/dev/null; then
            not_tested "with Debezium and the Iceberg sink: $program is not installed"
            return
        fi
    done
    if timeout --foreground 600 make connector-tools; then
        make connectors
    else
        not_tested "with Debezium and the Iceberg sink: a connector, Kafka Connect or PostgreSQL is unavailable"
    fi
}

part_libraries() { make protobuf-check grpc-check pydantic-check; }

part_installations() { make installations; }

part_release() {
    has_docker || not_tested "the release image: Docker is unavailable"
    make release
}

# Django 6 has django.tasks, and needs Python 3.12.
part_new_django() {
    local python
    python=$(find_python 3.12)
    if [ -z "$python" ]; then
        not_tested "with Django 6: Python 3.12 is not available locally or from conda-forge"
    elif ! make .tools/postgresql/.installed .tools/mysql/.installed; then
        not_tested "with Django 6: PostgreSQL or MySQL is unavailable"
    else
        make django PYTHON="$python" VENV=.venv-3.12 PYTEST_ARGS="-k 'not sqlalchemy' ${PYTEST_ARGS:-}"
    fi
}

container_of() {
    docker ps --quiet --filter label=com.docker.compose.project=millpond-ci --filter "label=com.docker.compose.service=$1"
}

# The brokers advertise hostnames that resolve only inside their network.
quickstart_through_one_port() (
    make up "${CONTAINERS[@]}" NAMES=1 "$@"
    if [ $# -gt 0 ]; then
        MILLPOND_TOKEN=$(docker exec "$(container_of broker-1)" cat /var/lib/millpond/admin-token)
        export MILLPOND_TOKEN MILLPOND_CA=$PWD/deploy/docker/secrets/certs/ca.crt
    fi
    .venv/bin/python -m tests.deploy.one_port 127.0.0.1:27070 "$(container_of broker-2)"
    remove_containers
)

part_container_faults() {
    if ! has_docker; then
        not_tested "with fault injection in containers: Docker is unavailable"
        return
    fi
    trap remove_containers EXIT
    quickstart_through_one_port
    quickstart_through_one_port SECURE=1
    env "${CONTAINERS[@]}" .venv/bin/python -m tests.chaos.manual
}

use_faster_python
"part_${1//-/_}"
