"""The routes answer as their own description says. Schemathesis makes requests from it, good and bad ones."""

from __future__ import annotations

import json

import pytest
import schemathesis
from hypothesis import HealthCheck, assume, given, settings
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from millpond_gateway.http.app import OPERATIONS
from millpond_gateway.http.errors import encode
from millpond_gateway.http.openapi import describe
from tests.support.gateway import Gateway

pytestmark = pytest.mark.proofs

EXAMPLES = 15
"""For each route: most take a few milliseconds."""
PARTITIONS_MAX = 3
"""Thousands of them would be made, too, and take minutes."""
CHECKS = (
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_schema_conformance,
)

SCHEMA = schemathesis.openapi.from_dict(json.loads(encode(describe(OPERATIONS))))
ROUTES = {
    f"{method.upper()} {path}": SCHEMA[path][method]
    for path, methods in SCHEMA.raw_schema["paths"].items()
    for method in methods
    if not path.endswith("/stream")  # it never ends
}


@pytest.mark.parametrize("route", ROUTES)
def test_a_route_answers_as_described(gateway: Gateway, route: str):
    """Half of the requests are about a topic that exists."""
    topic = gateway.topic()

    @given(case=ROUTES[route].as_strategy())
    @settings(
        max_examples=EXAMPLES,
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    def answers(case):
        # A path without parameters wins over a template: /v1/traces/stats is no trace with the id "stats".
        assume(case.formatted_path == case.path or case.formatted_path not in SCHEMA.raw_schema["paths"])
        for part in filter(
            lambda part: isinstance(part, dict), (case.path_parameters, case.query, case.body)
        ):
            if len(str(part.get("topic", ""))) % 2:
                part["topic"] = topic
            if isinstance(part.get("wait"), int | float):
                part["wait"] = 0
            if isinstance(part.get("partitions"), int):
                part["partitions"] = min(part["partitions"], PARTITIONS_MAX)
        answer = case.call(base_url=f"http://{gateway.address}")
        case.validate_response(answer, checks=CHECKS)

    answers()
