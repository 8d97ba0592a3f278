"""The ASGI application: it parses each request into its operation's types, runs it, and encodes the
result.

`millpond_gateway.process` makes it with `make_app`. A new module of `routes/` is added to `OPERATIONS`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from difflib import get_close_matches
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import msgspec
from starlette.applications import Starlette
from starlette.convertors import Convertor, register_url_convertor
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from millpond.errors import InvalidRequest, MillpondError
from millpond.tracing import continuing
from millpond_gateway.http.bodies import Body
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, Refusal, encode, error_object, status_of
from millpond_gateway.http.events import MEDIA_TYPE, reconnect_response, should_reconnect
from millpond_gateway.http.gateway import Gateways
from millpond_gateway.http.headers import header_of
from millpond_gateway.http.openapi import describe
from millpond_gateway.http.operations import HttpCall, Operation, TopicName
from millpond_gateway.http.origin_checks import Callers, add_challenges
from millpond_gateway.http.requests import convert_parameters, parse_request
from millpond_gateway.http.routes import (
    access,
    browsing,
    cluster,
    consuming,
    demand,
    groups,
    job_erasure,
    job_orders,
    job_output,
    job_search,
    overview,
    producing,
    queue_bulk,
    queue_keys,
    queue_search,
    queues,
    scheduled,
    sign_in,
    streaming,
    summaries,
    tasks,
    topic_settings,
    topics,
    tracing,
    work,
)
from millpond_gateway.http.routes.schemas import METHODS, SchemaRoutes
from millpond_gateway.http.static_files import StaticFiles
from millpond_gateway.shared.budget import Budget

OPERATIONS: Final = (
    *producing.OPERATIONS,
    *consuming.OPERATIONS,
    *streaming.OPERATIONS,
    *groups.OPERATIONS,
    *work.OPERATIONS,  # before `queues`, whose path /v1/queues/{topic} would also match /v1/queues/settle
    *queues.OPERATIONS,
    *queue_keys.OPERATIONS,
    *queue_search.OPERATIONS,
    *queue_bulk.OPERATIONS,
    *browsing.OPERATIONS,
    *scheduled.OPERATIONS,
    *tasks.OPERATIONS,
    *job_output.OPERATIONS,
    *topics.OPERATIONS,
    *topic_settings.OPERATIONS,
    *tracing.OPERATIONS,
    *job_search.OPERATIONS,
    *job_orders.OPERATIONS,
    *job_erasure.OPERATIONS,
    *access.OPERATIONS,
    *sign_in.OPERATIONS,
    *overview.OPERATIONS,
    *cluster.OPERATIONS,
    *summaries.OPERATIONS,
    *demand.OPERATIONS,
)

Endpoint = Callable[[Request], Awaitable[Response]]


class _AnyTextConvertor(Convertor[str]):
    """A path converter that matches any text, including slashes and newlines."""

    regex = r"[\s\S]*"

    def convert(self, value: str) -> str:
        return value

    def to_string(self, value: str) -> str:
        return value


class _SegmentConvertor(_AnyTextConvertor):
    """A path converter for one segment of a path below `UNDECODED`: it undoes the percent-encoding."""

    regex = "[^/]+"

    def convert(self, value: str) -> str:
        return unquote(value)


register_url_convertor("text", _AnyTextConvertor())
register_url_convertor("segment", _SegmentConvertor())
PATH_COMPARED_MAX: Final = 100
"""How much of an unknown path is compared with the routes, since that takes quadratic time."""
UNDECODED: Final = ("/v1/groups/", "/v1/apps/")
"""Paths below these prefixes are routed while they are still percent-encoded. A group's name and a job's id
may contain slashes, which would split the segment once they are decoded.
"""


class _DeleteWithSlash(Route):
    """Answers 404 to a DELETE whose path ends in a slash. Starlette would redirect it to the path without.

    Clients normalize `/topics/a/scheduled/..` to `/topics/a/`. With the redirect, cancelling a scheduled
    message whose id is `..` would delete the topic.
    """

    def __init__(self) -> None:
        super().__init__("/{rest:text}/", partial(_no_route_response, error=HTTPException(404)))
        self.methods = {"DELETE"}

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        return super().matches(scope) if scope.get("method") == "DELETE" else (Match.NONE, {})


class _DirectDispatch:
    """Calls the endpoint directly for paths without parameters, since Starlette's middleware and routing take
    longer than such an endpoint. All other requests go to Starlette.
    """

    def __init__(self, app: ASGIApp, endpoints: Mapping[tuple[str, str], Endpoint]) -> None:
        """`endpoints` are called directly, by method and path. `app` gets all other requests."""
        self._app = app
        self._endpoints = endpoints

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        endpoint = self._endpoints.get((scope.get("method", ""), scope.get("path", "")))
        if endpoint is None:
            if scope.get("path", "").startswith(UNDECODED):
                scope["path"] = scope["raw_path"].partition(b"?")[0].decode(errors="replace")
            await self._app(scope, receive, send)
            return
        scope["app"] = self._app  # as Starlette sets it
        request = Request(scope, receive, send)
        try:
            answer = await endpoint(request)
        except Exception as error:  # a bug in the gateway; the caller still gets an answer
            await (await _internal_error_response(request, error))(scope, receive, send)
            raise  # uvicorn logs the traceback, as it does when Starlette raises
        await answer(scope, receive, send)


def make_app(
    gateways: Gateways, callers: Callers, budget: Budget, bootstrap: str | None, metrics: Callable[[], str]
) -> ASGIApp:
    """Return the application. It works for as long as the pool `gateways` is open.

    `metrics` returns those of the process's other protocols.
    """
    by_path: dict[str, dict[str, Operation]] = {}
    for operation in OPERATIONS:
        by_path.setdefault(operation.path, {})[operation.method] = operation
    endpoints = {
        path: _make_endpoint(gateways, callers, budget, methods) for path, methods in by_path.items()
    }
    routes: list[BaseRoute] = [
        Route(_with_convertors(path), endpoint, methods=list(by_path[path]))
        for path, endpoint in endpoints.items()
    ]
    direct = {
        (method, path): endpoint
        for path, endpoint in endpoints.items()
        for method in by_path[path]
        if "{" not in path
    }
    description = encode(describe(OPERATIONS))
    schemas = SchemaRoutes(gateways, callers, budget, "/schemas").answer

    async def openapi(_request: Request) -> Response:
        return Response(description, media_type="application/json")

    static = StaticFiles()
    app = Starlette(
        routes=[
            *routes,
            Route("/schemas", schemas, methods=METHODS),
            Route("/schemas/{rest:path}", schemas, methods=METHODS),
            Route("/openapi.json", openapi),
            Route("/", partial(static.named, "index.html")),
            Route("/docs", partial(static.named, "docs.html")),
            Route("/static/{name:path}", static.by_path),
            _DeleteWithSlash(),
        ],
        exception_handlers={HTTPException: _no_route_response, Exception: _internal_error_response},
    )
    app.state.budget = budget
    app.state.metrics = metrics
    app.state.sign_in = sign_in.Relay(bootstrap)
    return _DirectDispatch(app, direct)


def _with_convertors(path: str) -> str:
    """Return an operation's path as a Starlette route whose ids and group names may contain slashes and
    newlines.
    """
    return (
        path.replace("}", ":segment}") if path.startswith(UNDECODED) else path.replace("/{id}", "/{id:text}")
    )


def _make_endpoint(
    gateways: Gateways, callers: Callers, budget: Budget, methods: dict[str, Operation]
) -> Endpoint:
    """Return the endpoint for one path, which runs the operation for the request's method."""
    paths = {name: _path_type(operation) for name, operation in methods.items()}

    async def endpoint(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        operation = methods[method]
        try:
            callers.check(request)
            path = convert_parameters(request.path_params, paths[method]) if request.path_params else None
            # The credential's connection and the body's memory stay reserved until the handler has returned.
            with (
                await gateways.of_caller(callers, request) as gateway,
                Body(budget, gateway.cluster.share) as source,
            ):
                query, body = await parse_request(operation, request, source)
                call = HttpCall(request, path, query, body)
                if (parent := header_of(request, b"traceparent")) is None:
                    answer = await operation.run(gateway, call)
                # Messages that the handler sends join the caller's trace.
                else:
                    state = ",".join(request.headers.getlist("tracestate"))
                    with continuing(parent, state, ",".join(request.headers.getlist("baggage"))):
                        answer = await operation.run(gateway, call)
        except (MillpondError, Refusal) as error:
            if operation.answer_type == MEDIA_TYPE and should_reconnect(request, error):
                return reconnect_response(error)
            return error_response(request, error)
        except (ValueError, OverflowError) as error:  # this is how the SDK refuses an argument
            return error_response(request, InvalidRequest(reason=str(error)))
        except ClientDisconnect:  # the caller hung up while it sent the body, so nobody reads this
            return Response(status_code=400)
        if isinstance(answer, Response):
            return answer
        if operation.status == 204:
            return Response(status_code=204)
        return Response(encode(answer), operation.status, media_type="application/json")

    return endpoint


def _path_type(operation: Operation) -> type[Any]:
    """Return the struct into which the parameters in an operation's path are converted."""
    if operation.path_types is not None:
        kind: type[Any] = operation.path_types
        return kind
    names = re.findall(r"{(\w+)}", operation.path)
    return msgspec.defstruct("Path", [(name, TopicName if name == "topic" else str) for name in names])


def error_response(request: Request, error: MillpondError | Refusal) -> Response:
    """Return the JSON response for an error, with its status and headers."""
    status = status_of(error)
    headers = {}
    if status in (429, 503):
        headers["Retry-After"] = RETRY_AFTER_SECONDS
    # Many clients read the response only after they have sent their whole body, so `server` discards the rest
    # of one that is too large. A client that expects 100 Continue may not send it at all.
    if status == 408 or (status == 413 and header_of(request, b"expect") is not None):
        headers["Connection"] = "close"  # the rest of the body is not read
    response = Response(encode({"error": error_object(error)}), status, headers, "application/json")
    if status == 401:
        add_challenges(response, request)
    return response


async def _no_route_response(request: Request, error: Exception) -> Response:
    """Answer an unknown path or method with our JSON error, in place of Starlette's plain text."""
    assert isinstance(error, HTTPException), "it handles these"
    code = "METHOD_NOT_ALLOWED" if error.status_code == 405 else "UNKNOWN_ROUTE"
    path = request.url.path
    nearest = _nearest_route(path) if error.status_code == 404 else None
    hint = f"did you mean {nearest}? See /docs" if nearest else "see /docs"
    what = f"{request.method} {path} is not a route; {hint}"
    answer = error_response(request, Refusal(error.status_code, code, what))
    answer.headers.update(error.headers or {})
    return answer


def _nearest_route(path: str) -> str | None:
    """Return the route that is most like a path, with the path's own names in place of its parameters."""
    path = path.removeprefix("/api")[:PATH_COMPARED_MAX]
    given = dict(enumerate(path.split("/")))
    routes = {}
    for operation in OPERATIONS:
        segments = enumerate(operation.path.split("/"))
        routes["/".join(given.get(at, it) if "{" in it else it for at, it in segments)] = operation.path
    return next((routes[each] for each in get_close_matches(path, routes, n=1)), None)


async def _internal_error_response(request: Request, error: Exception) -> Response:
    """Answer a request that hit a bug in the gateway. The server logs the traceback."""
    return error_response(request, Refusal(500, "INTERNAL", f"the gateway failed: {type(error).__name__}"))
