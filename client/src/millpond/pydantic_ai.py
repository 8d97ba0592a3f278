"""Durable execution for Pydantic AI agents: `Agent(…, capabilities=[MillpondDurability()])`.

A step's outcome is stored under its name, so each name must be the same in every pass. A name consists of the
agent run, the tool call (if any) and the operation. Duplicate names are numbered in order.

This module uses only Pydantic AI's public API. The replay rules are in `tasks._agents`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final, get_args

from pydantic_ai import AgentRunResult, DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import CapabilityOrdering, HandleDeferredToolCalls
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperationId,
    EventStreamHandlerId,
    ExternalEventError,
    ExternalEventWaiter,
    JournalCallableOperationBackend,
    ModelRequestId,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
    record_durable_unit,
    replay_scope,
)
from pydantic_ai.exceptions import UnexpectedModelBehavior, UsageLimitExceeded
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolCallPart,
    UserPromptPart,
)
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.tools import AgentDepsT
from pydantic_ai.toolsets import AbstractToolset

from millpond import Duration
from millpond.errors import InvalidRequest
from millpond.tasks import SignalTimeout, Suspended, current
from millpond.tasks._agents.names import digest_of, shortened
from millpond.tasks._agents.paths import Position, check_path
from millpond.tasks._agents.prompts import digests_of, is_opaque
from millpond.tasks._agents.runs import Run, prevent_futile_retries
from millpond.tasks._agents.tools import ToolCall, call_tool

__all__ = ["MillpondDurability"]


@dataclass(frozen=True)
class _Scope:
    run: Run
    suffix: str = ""
    """Follows the run's name in the names of steps: the id of the tool call."""
    tool_call: ToolCall | None = None


_scope: Final[ContextVar[_Scope | None]] = ContextVar("millpond_agent_scope", default=None)
"""None in a run that is not durable."""
_caller: Final[ContextVar[asyncio.Task[Any] | None]] = ContextVar("millpond_agent_caller", default=None)


class MillpondDurability(BaseDurabilityCapability[AgentDepsT]):
    """A Pydantic AI capability that makes an agent durable inside a task.

    In a task's body, each model request and each tool call becomes a step, whose stored outcome is reused
    when the job resumes. Outside a job, or inside a step, the agent runs normally.

    Args:
        stream: Emit the model's text to the job's output as it is generated. The model must support
            streaming.
        approval_timeout: Seconds that a tool call waits for approval before it is denied.
        models: Additional models by ID, for switching models at run time, as in Pydantic AI's other durable
            execution engines.
        event_stream_handler: A Pydantic AI handler for the agent's stream events.
        name: The agent name used in step names. None uses the agent's own `name`.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="millpond",
        durable_unit_noun="step",
        durable_container_noun="job",
        codec=JSON_CODEC,
        # So a pass that only repeats stored steps connects to no MCP server.
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-in-durable-unit",
            "dynamic": "enter-never",
        },
        control_flow_error_types=(Suspended,),
    )

    def __init__(
        self,
        *,
        stream: bool = True,
        approval_timeout: Duration = timedelta(days=7),
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        handler = _emitting_before(event_stream_handler) if stream else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._has_own_handler = event_stream_handler is not None
        self._approval_timeout = approval_timeout

    @property
    def in_durable_context(self) -> bool:
        try:
            return current().step_name is None
        except InvalidRequest:  # no job is running
            return False

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return self._has_own_handler or (self.in_durable_context and super().has_wrap_run_event_stream)

    def get_ordering(self) -> CapabilityOrdering:
        ordering = super().get_ordering()  # the program's own handler of approvals is asked first
        return replace(ordering, wrapped_by=(*ordering.wrapped_by, HandleDeferredToolCalls))

    def get_durable_operation_backend(self) -> _Steps:
        return _Steps(self.name, self.default_model_id, stores_events=self._has_own_handler)

    def external_event_waiter(self) -> ExternalEventWaiter:
        return _Signals()

    async def durable_sleep(self, seconds: float) -> None:
        await current().asleep(await _step_name("sleep"), max(seconds, 0))

    def get_wrapper_toolset(self, toolset: AbstractToolset[AgentDepsT]) -> AbstractToolset[AgentDepsT] | None:
        if self.in_durable_context:  # unlike `wrap_run`, this hook runs in the task that starts the run
            with suppress(RuntimeError):  # no loop is running
                _caller.set(asyncio.current_task())
        return super().get_wrapper_toolset(toolset)

    async def wrap_run(self, ctx: RunContext[AgentDepsT], *, handler: Any) -> AgentRunResult[Any]:
        if not self.in_durable_context:
            with _within(None):
                return await super().wrap_run(ctx, handler=handler)
        job = current()
        parts = (part for message in ctx.messages for part in message.parts)
        earlier = [part.content for part in parts if isinstance(part, UserPromptPart)]
        caller = _caller.get() or asyncio.current_task()
        assert caller is not None, "a coroutine runs in a task"
        run = Run(
            job,
            self.name,
            digests_of(ctx.prompt, earlier, ctx.deps),
            caller,
            has_opaque_deps=is_opaque(ctx.deps),
        )
        with job.as_one_branch(), replay_scope():
            try:
                with _within(_Scope(run)):
                    return await super().wrap_run(ctx, handler=handler)
            except (UnexpectedModelBehavior, UsageLimitExceeded) as error:
                if run.last_request is not None:
                    prevent_futile_retries(job, error, run.last_request)
                raise

    async def before_model_request(
        self, ctx: RunContext[AgentDepsT], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        if (scope := _scope.get()) and scope.run.last_request is None:
            parts = request_context.model_request_parameters.instruction_parts or ()
            scope.run.digests = scope.run.digests.with_instructions([part.content for part in parts])
        return await super().before_model_request(ctx, request_context)

    async def after_model_request(
        self, ctx: RunContext[AgentDepsT], *, request_context: ModelRequestContext, response: ModelResponse
    ) -> ModelResponse:
        if scope := _scope.get():
            scope.run.call_ids.update(call.tool_call_id for call in response.tool_calls)
            scope.run.valid_ids.clear()
        return await super().after_model_request(ctx, request_context=request_context, response=response)

    async def wrap_tool_validate(
        self, ctx: RunContext[AgentDepsT], *, call: ToolCallPart, **rest: Any
    ) -> Any:
        with _within_call(call):
            arguments = await super().wrap_tool_validate(ctx, call=call, **rest)
        if scope := _scope.get():
            scope.run.valid_ids.add(call.tool_call_id)
        return arguments

    async def wrap_tool_execute(self, ctx: RunContext[AgentDepsT], *, call: ToolCallPart, **rest: Any) -> Any:
        scope = _scope.get()
        arguments = {"ctx.deps": ctx.deps, **rest["args"]}
        with _within_call(call, _described(scope.run, call, arguments) if scope else None):
            return await super().wrap_tool_execute(ctx, call=call, **rest)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[AgentDepsT], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Wait for the approvals that no other capability has given, unless they are the agent's output."""
        are_output = ctx.agent is not None and _has_requests(ctx.agent.output_type)
        if are_output or not (self.in_durable_context and requests.approvals):
            return None
        job = current()
        round_id = await job.astep(await _step_name("ask for approval"), _step_id)
        calls = {_signal_of(call, round_id): call for call in requests.approvals}
        for signal, call in calls.items():
            await job.aemit({"signal": signal, "tool": call.tool_name, "arguments": call.args_as_dict()})
        answers = {call.tool_call_id: await self._approval(signal) for signal, call in calls.items()}
        return requests.build_results(approvals=answers)

    async def _approval(self, signal: str) -> bool | ToolDenied:
        try:
            answer = await current().await_signal(signal, timeout=self._approval_timeout)
        except SignalTimeout:
            return ToolDenied("Nobody has approved the tool call in time.")
        return (
            ToolDenied(f"The tool call was denied: {answer}") if isinstance(answer, str) else answer is True
        )


class _Steps(JournalCallableOperationBackend[None]):
    """Runs an agent's operations as steps."""

    def __init__(self, agent: str, default_model_id: str | None, *, stores_events: bool) -> None:
        no_config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        super().__init__(agent_name=agent, default_model_id=default_model_id, config=no_config)
        self._agent = agent
        self._stores_events = stores_events

    async def execute(
        self, *, operation_id: DurableOperationId, name: str, body: Callable[[], Awaitable[object]], **_: Any
    ) -> object:
        is_for_no_handler = isinstance(operation_id, EventStreamHandlerId) and not self._stores_events
        if is_for_no_handler:
            return await body()
        scope = _scope.get()
        has_run = False

        async def run() -> object:
            nonlocal has_run
            has_run = True
            if scope and isinstance(operation_id, ModelRequestId | ToolsetCallToolId):
                sibling_ids = scope.tool_call.sibling_ids if scope.tool_call else ()
                await check_path(current(), Position(await scope.run.name(), scope.run.call_ids, sibling_ids))
            return await body()

        step = await _step_name(name.removeprefix(f"{self._agent}__"))
        if scope and isinstance(operation_id, ModelRequestId):
            scope.run.last_request = step
        if scope and scope.tool_call and isinstance(operation_id, ToolsetCallToolId):
            result = await call_tool(current(), step, scope.tool_call, run)
        else:
            result = await current().astep(step, run)
        record_durable_unit(executed=has_run)  # so that a later pass repeats no span or metric
        return result


class _Signals(ExternalEventWaiter):
    """Waits for an external event. Its token is the name of a signal to the job."""

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        job = current()

        async def asking() -> list[Any]:
            token = f"answer {digest_of(job.step_id)}"
            return [token, await ask(token)]

        signal, answer = await job.astep(await _step_name(f"ask {name}"), asking)
        try:
            return await job.await_signal(signal, timeout=timeout) if answer is None else answer
        except SignalTimeout as error:
            raise ExternalEventError(str(error)) from error


def _emitting_before(handler: EventStreamHandler[Any] | None) -> EventStreamHandler[Any]:
    """Return a handler that emits the model's text, and passes all events on."""

    async def emitting(events: AsyncIterable[AgentStreamEvent]) -> AsyncIterable[AgentStreamEvent]:
        async for event in events:
            match event:
                case (
                    PartStartEvent(part=TextPart(content=text))
                    | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                ):
                    if text and _scope.get() is not None:
                        await current().aemit(text)
            yield event

    async def handle(ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
        stream = emitting(events)
        if handler is not None:
            await handler(ctx, stream)
        async for _ in stream:  # a handler may stop early
            pass

    return handle


@contextmanager
def _within(scope: _Scope | None) -> Iterator[None]:
    token = _scope.set(scope)
    try:
        yield
    finally:
        _scope.reset(token)


@contextmanager
def _within_call(call: ToolCallPart, described: ToolCall | None = None) -> Iterator[None]:
    """Name steps after a tool call, since calls that run side by side may begin in another order later."""
    scope = _scope.get()
    with _within(scope and _Scope(scope.run, f"{scope.suffix} {call.tool_call_id}", described)):
        yield


def _described(run: Run, call: ToolCallPart, arguments: Mapping[str, object]) -> ToolCall:
    return ToolCall(call.tool_name, arguments, run.valid_ids - {call.tool_call_id}, run.caller)


async def _step_name(operation: str) -> str:
    scope = _scope.get()
    prefix = await scope.run.name() + scope.suffix if scope else "agent"
    return _numbered(f"{prefix}: {operation}")


async def _step_id() -> str:
    """Return an id that differs in each run of a job, unlike the names of its steps."""
    return current().step_id


def _signal_of(call: ToolCallPart, round_id: str) -> str:
    """Name an approval after its call, so that a late or repeated answer counts for no other."""
    digest = digest_of(json.dumps([round_id, call.tool_call_id, call.args], sort_keys=True))
    return _numbered(f"approve {call.tool_name} {digest}")


def _numbered(name: str) -> str:
    return current()._numbered(shortened(name))  # noqa: SLF001 - a run's own tasks keep their order


def _has_requests(output_type: Any) -> bool:
    """Whether an agent's output may be its deferred tool calls."""
    members = output_type if isinstance(output_type, list | tuple) else get_args(output_type)
    return output_type is DeferredToolRequests or any(map(_has_requests, members))
