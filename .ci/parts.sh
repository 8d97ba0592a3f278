#!/usr/bin/env bash
# What each part of `.ci/run` does. That script calls this one with the name of a part, and with GATE=1 in the gate.
set -euo pipefail

# The machine's Python may be built without optimizations. conda-forge's takes a quarter less time.
FASTER_PYTHON=$PWD/.tools/python-3.11/bin/python
OLDEST_PYTHON=3.11
BETWEEN_PYTHONS=(3.12 3.13 3.14)
NEWEST_PYTHON=3.15
CONTAINERS=(PROJECT=millpond-ci PORT=27070)

# `.ci/run` repeats these lines at its end, like those of the Makefile.
not_tested() { echo "NOT TESTED $*"; }

# Install what the parts share, before any two of them run side by side.
part_prepare() {
    make .tools/python-3.11/.installed || true
    use_faster_python
    make .venv/.installed-dev
}

use_faster_python() {
    [ ! -x "$FASTER_PYTHON" ] || export PYTHON=$FASTER_PYTHON
}

# Print the path of that version of Python, or nothing if it cannot be had.
# A program on the path may be a launcher without an interpreter, so each candidate is started.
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

part_proofs() { make proofs WORKERS=3; } # three clusters keep two cores busy, and a fourth only starves them

part_demo() { make demo; }

part_install() { make install-check; }

part_docs() { make docs proto-check; }

part_stale() { make stale-check; }

part_celery() { make celery-check; }

part_deploy() {
    if make .tools/.installed; then
        make deploy-check
    else
        not_tested "the Helm chart and the alerts: helm and promtool cannot be had here"
    fi
    if make .tools/actionlint/.installed; then
        make workflow-check
    else
        not_tested "the workflow for GitHub: actionlint cannot be had here"
    fi
}

part_kafka() {
    local status=0
    if ! command -v java >/dev/null || ! command -v mvn >/dev/null; then
        not_tested "with Kafka's tools and other clients: there is no Java or no Maven here"
    elif ! make .kafka/kcat/.installed; then
        not_tested "with Kafka's tools and other clients: kcat cannot be had here"
    else
        timeout --foreground 300 make .kafka/.installed || status=$? # Maven is patient with a repository that does not answer
        if [ "$status" -eq 124 ]; then
            not_tested "with Kafka's tools and other clients: Maven's repository does not answer"
            return
        fi
        [ "$status" -eq 0 ] || return "$status"
        make kafka-check
    fi
}

part_go() {
    if command -v go >/dev/null && go -C client/go list -m >/dev/null; then
        make go-check
    else
        not_tested "the Go client: there is no Go here of the version in client/go/go.mod"
    fi
}

part_mqtt() {
    if make .mqtt/mosquitto/.installed; then
        make mqtt-check
    else
        not_tested "beside Mosquitto, nor with its clients and MQTT.js: Mosquitto cannot be had here"
    fi
}

# Python 3.11 has Django 5.2 with the package django-tasks.
part_django() {
    local servers=(.tools/postgresql/.installed)
    [ -n "${GATE:-}" ] || servers+=(.tools/mysql/.installed)
    if make "${servers[@]}"; then
        make django-check
    else
        not_tested "with Django and SQLAlchemy: PostgreSQL or MySQL cannot be had here"
    fi
}

part_console() {
    if make chromium; then
        make console-check
    else
        not_tested "the console: Chromium cannot be had here"
    fi
}

# Make a target with a version of Python: VERSION TARGET [VARIABLE=VALUE…]
make_with_python() {
    local python
    python=$(find_python "$1")
    if [ -n "$python" ]; then
        make "${@:2}" PYTHON="$python" VENV=".venv-$1"
    else
        not_tested "on Python $1 (make $2): this machine has none, and conda-forge's cannot be had"
    fi
}

# Steps depend on how each version runs coroutines. Anything else that a version between the oldest and the newest
# breaks is almost always broken on one of those, too.
part_pythons() {
    local version few="tests/unit/sdk/transport tests/unit/sdk/runtime tests/integration/sync/test_sync.py"
    make_with_python "$NEWEST_PYTHON" steps-check
    [ -z "${GATE:-}" ] || return 0
    make_with_python "$OLDEST_PYTHON" steps-check
    for version in "${BETWEEN_PYTHONS[@]}"; do
        make_with_python "$version" steps-check
        make_with_python "$version" test-python WORKERS=0 PYTEST_ARGS="$few ${PYTEST_ARGS:-}"
    done
    make_with_python "$NEWEST_PYTHON" test-python
}

# --- only in the full run -----------------------------------------------------------------------------------------

# Whether a Docker engine runs, or can be started.
has_docker() {
    local maker=../shared/bin/docker-up
    if ! docker info >/dev/null 2>&1 && [ -x "$maker" ]; then
        "$maker" || true
    fi
    docker info >/dev/null 2>&1 || return 1
    export MILLPOND_BUILD_NETWORK=host # a build may have no other way to the package index; it is harmless with one
}

remove_containers() { make down VOLUMES=1 "${CONTAINERS[@]}"; }

part_containers() {
    if ! has_docker; then
        not_tested "in containers: no Docker engine here, nor can one be had"
        return
    fi
    if ! docker compose version >/dev/null 2>&1; then
        if make .tools/compose/.installed; then
            export DOCKER_CONFIG=$PWD/.tools/compose
        else
            not_tested "with Compose v2, which is unavailable here"
        fi
    fi
    command -v docker-compose >/dev/null || not_tested "with Compose 1.29, which is not installed here"
    make containers-check
}

# TEST_KUBECONFIG names a cluster. Without one, a machine may have a script that makes one. KUBECONFIG never counts.
part_kubernetes() {
    local maker=$PWD/../shared/bin/kube-up
    if [ -z "${TEST_KUBECONFIG:-}" ] && [ ! -x "$maker" ]; then
        not_tested "on a real kubelet: name a cluster in TEST_KUBECONFIG, as docs/internals/contributing.md says"
    elif [ -z "${TEST_KUBECONFIG:-}" ] && ! PATH=$PATH:/usr/sbin command -v nft >/dev/null; then
        not_tested "on a real kubelet: a cluster on this machine needs nft (apt install nftables)"
    elif ! has_docker; then
        not_tested "on a real kubelet: no Docker engine here to build the images, nor can one be had"
    elif [ -n "${TEST_KUBECONFIG:-}" ]; then
        make kubernetes-check
    else
        check_on_own_kubernetes "$maker"
    fi
}

# shellcheck disable=SC2016,SC2064 # the trap needs the argument now; only the inner shell has the cluster's KUBECONFIG
check_on_own_kubernetes() {
    "$1" run true 2>/dev/null || trap "${1@Q} down" EXIT # a cluster that runs already is somebody else's
    if "$1" up; then
        TEST_LOAD_IMAGES="${1@Q} load" "$1" run sh -c 'TEST_KUBECONFIG=$KUBECONFIG make kubernetes-check'
    else
        not_tested "on a real kubelet: this machine cannot start one"
    fi
}

part_planted_bugs() { nice -n 19 make planted-bugs WORKERS=2; }

part_systems() { make check-systems; }

part_systemd() {
    if ! make .tools/machine/.installed; then
        not_tested "under a real systemd: that takes root, systemd-nspawn and Debian's packages, which cannot be had here"
    elif ! unshare --mount --net --pid --cgroup --fork true; then
        not_tested "under a real systemd: this machine does not allow the namespaces of a container"
    else
        make systemd-check
    fi
}

# Wagtail is tested on Django 6, which needs Python 3.12.
part_applications() {
    local python
    python=$(find_python 3.12)
    [ -n "$python" ] || not_tested "with Wagtail on Django 6: this machine has no Python 3.12"
    make airflow-check agents-check
    make wagtail-check ${python:+PYTHON="$python"}
}

part_old_celery() { make old-celery-check; }

part_connectors() {
    local program
    for program in java mvn curl; do
        if ! command -v "$program" >/dev/null; then
            not_tested "with Debezium and Iceberg's sink: there is no $program here"
            return
        fi
    done
    if timeout --foreground 600 make connectors; then
        make connectors-check
    else
        not_tested "with Debezium and Iceberg's sink: they, Kafka Connect or PostgreSQL cannot be had here"
    fi
}

part_libraries() { make protobuf-check grpc-check; }

part_installations() { make installations-check; }

part_release() {
    has_docker || not_tested "the image of a release: no Docker engine here, nor can one be had"
    make release
}

# Django 6 has django.tasks, and needs Python 3.12.
part_new_django() {
    local python
    python=$(find_python 3.12)
    if [ -z "$python" ]; then
        not_tested "with Django 6: this machine has no Python 3.12, and conda-forge's cannot be had"
    elif ! make .tools/postgresql/.installed .tools/mysql/.installed; then
        not_tested "with Django 6: PostgreSQL or MySQL cannot be had here"
    else
        make django-check PYTHON="$python" VENV=.venv-3.12 PYTEST_ARGS="-k 'not sqlalchemy' ${PYTEST_ARGS:-}"
    fi
}

container_of() {
    docker ps --quiet --filter label=com.docker.compose.project=millpond-ci --filter "label=com.docker.compose.service=$1"
}

# The brokers advertise names that only their own network knows.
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
        not_tested "under faults in containers: no Docker engine here, nor can one be had"
        return
    fi
    trap remove_containers EXIT
    quickstart_through_one_port
    quickstart_through_one_port SECURE=1
    env "${CONTAINERS[@]}" .venv/bin/python -m tests.chaos.manual
}

use_faster_python
"part_${1//-/_}"
