"""What must be so before any test module is imported."""

import gc
import inspect
import logging
import os
import random
import re
import signal
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from tests import progress
from tests.support.changes import Changes
from tests.support.clock import FakeClock, in_virtual_time
from tests.support.forking.starts import FORKS
from tests.support.marks import kinds_of, may_select
from tests.support.moved_clocks import MovedClocks
from tests.support.seeds import IS_SEARCH

# pytest explains failed assertions only in test files, unless it is told about their helper modules.
pytest.register_assert_rewrite("tests.unit", "tests.integration", "tests.property", "tests.contract")

# As `millpond._runtime` has it; tests import grpc by themselves, some before it. See there.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# A shell without job control has whatever it starts in the background ignore Ctrl-C, and nohup a hang-up: all
# their children do so, too.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# What a busy machine takes long for is not a failure. Each run tries the same examples, unless EXAMPLES or
# `make search` asks for new ones.
hypothesis.settings.register_profile(
    "millpond",
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize="EXAMPLES" not in os.environ and not IS_SEARCH,
)
hypothesis.settings.load_profile("millpond")
if "EXAMPLES" not in os.environ:
    # Hypothesis mixes in the constants of all modules that happen to be imported, and has no setting against
    # it. A test's examples would depend on which tests its worker has run before.
    assert hasattr(providers, "_get_local_constants")
    providers._get_local_constants = lambda: providers._local_constants

NO_PROOF = "not simulations and not proofs and not planted"
DEFAULT_SELECTION = f"{NO_PROOF} and not integration and not foreign or {NO_PROOF} and everyday"
"""The tests of `make test` and of a bare `pytest`. It has no parentheses, so `may_select` can read it."""
TOGETHER = (
    "tests/integration/kafka",
    "tests/integration/console",
    "tests/integration/gateway",
    "tests/integration/cli",
    "tests/architecture",
)
"""The files in each of these directories share a broker and gateways, or syntax trees, so they go to one
worker.
"""
FIRST = (
    *TOGETHER,
    "tests/property/test_brokers.py",
    "tests/integration/followers",
    "tests/integration/cluster",
    "tests/integration",
)
"""What begins first when several workers share the tests: files that take minutes, and those that wait for
processes. What only computes fills the gaps, so that no worker is left alone with a long file at the end.
"""
APART = ("tests/property", "tests/unit/harness/sim")
"""Their tests share nothing, so each goes to the next free worker. Those of other files share brokers, and
stay together.
"""
SIMULATION_SECONDS_MAX = 1200
"""`.ci/run` gives simulations only the processor time that other tests leave."""
UNCHANGED = "the planted bug's function, test and simulation have not changed"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--default-selection",
        action="store_true",
        help="run only the tests of `make test`, even if paths are given; -m overrides this",
    )
    parser.addoption(
        "--plant-only",
        action="store_true",
        help="import all test files, and run only the tests marked `planted`, up to their `begin_search()`",
    )
    parser.addoption(
        "--planted-since",
        metavar="COMMIT",
        help="skip the planted bugs whose function, test and simulation are the same as at this commit",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Select the tests of `make test` unless the command names paths or marks. `-m ''` selects all tests."""
    config.pluginmanager.register(progress)
    names_marks = config.option.markexpr or "-m" in config.invocation_params.args
    names_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    if config.option.plant_only:
        config.option.markexpr = "planted"
    elif not names_marks and (config.option.default_selection or not names_paths):
        config.option.markexpr = DEFAULT_SELECTION


def pytest_report_header(config: pytest.Config) -> str | None:
    if config.option.markexpr == DEFAULT_SELECTION:
        return "selection: the tests of `make test`; for others, give pytest a path or -m"
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the collected tests and their modules from the garbage collector. They stay to the end, and each
    search through them would stop a test for a third of a second.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(10_000)  # as in a broker
        gc.enable()


class _Folder(pytest.Package):
    """A package without `__init__.py`. With that file, the folder `kafka` would hide the library."""

    def setup(self) -> None:
        """There is nothing to import."""


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    """End fixtures of the scope `package` with their folder. Idle brokers would slow all later tests."""
    return _Folder.from_parent(parent, path=path) if path.as_posix().endswith(TOGETHER) else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file or folder from which `-m` selects nothing."""
    return None if config.option.plant_only or may_select(config.option.markexpr, collection_path) else True


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each worker import the files of a folder in an order of its own. It then finds the bytecode that
    the others have made. In the same order, each would compile every file of a new clone.
    """
    report = yield
    if (worker := os.environ.get("PYTEST_XDIST_WORKER")) and isinstance(collector, pytest.Directory):
        random.Random(worker).shuffle(report.result)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Module, name: str, obj: object) -> None:
    """Move an asynchronous test to a simulated loop if it or its file has the mark `virtual_time`."""
    if name.startswith("test_") and inspect.iscoroutinefunction(obj):
        marks = [*collector.own_markers, *getattr(obj, "pytestmark", ())]
        wishes = [mark.kwargs.get("enabled", True) for mark in marks if mark.name == "virtual_time"]
        if wishes and wishes[-1]:
            setattr(collector.obj, name, in_virtual_time(obj))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give a test the marks of the folders above it, and a simulation its time limit."""
    for kind in kinds_of(item.path.parent):
        item.add_marker(kind)
    if item.get_closest_marker("simulations"):
        item.add_marker(pytest.mark.timeout(SIMULATION_SECONDS_MAX), append=False)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order and group the tests for pytest-xdist, which keeps this order with `--no-loadscope-reorder`."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    items.sort(key=lambda item: item.path)  # all workers need the same order
    items.sort(
        key=lambda item: next((turn for turn, path in enumerate(FIRST) if _is_in(item, path)), len(FIRST))
    )
    for item in items:
        if not any(_is_in(item, path) for path in APART):
            group = next((path for path in TOGETHER if _is_in(item, path)), str(item.path))
            item.add_marker(pytest.mark.xdist_group(group))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the programs that a test with real brokers starts, or that its fixtures start."""
    has_brokers = item.get_closest_marker("integration") or _is_in(item, "tests/contract")
    if item.get_closest_marker("new_interpreter") or not has_brokers:
        return (yield)
    with FORKS.in_use(tests_the_interpreter=item.get_closest_marker("pythons") is not None):
        return (yield)


class _Planted(BaseException):
    """Ends a test successfully under `--plant-only`."""


@pytest.fixture(scope="session")
def _changes(pytestconfig: pytest.Config) -> Changes | None:
    commit = pytestconfig.option.planted_since
    return Changes(pytestconfig.rootpath, commit) if commit else None


@pytest.fixture
def begin_search(request: pytest.FixtureRequest, _changes: Changes | None) -> Callable[..., None]:
    """A test marked `planted` calls this between planting its bug and searching for it.

    Each argument is something that the bug replaces: a function, a class, or a tuple `(owner, name, ...)`.
    """

    def begin(replaced: object, *others: object) -> None:
        if request.config.option.plant_only:
            raise _Planted
        if _changes and not (
            _changes.affect_test(request.path) or any(map(_changes.affect, (replaced, *others)))
        ):
            pytest.skip(UNCHANGED)

    return begin


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    if pyfuncitem.get_closest_marker("planted") and "begin_search" not in pyfuncitem.fixturenames:
        pytest.fail("a test marked `planted` must call the fixture `begin_search`")
    try:
        return (yield)
    except _Planted:
        return True


def pytest_unconfigure() -> None:
    FORKS.close()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Sum up the skipped tests by the target that runs them, or else by reason. `-rs` lists each."""
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = (re.sub(r".*(make [a-z]+-check).*|Skipped: ", r"\1", it.longrepr[2]) for it in skipped)
    counts = Counter(reasons)
    if commit := terminalreporter.config.option.planted_since:
        left_out = counts.pop(UNCHANGED, 0)
        terminalreporter.write_line(
            f"LEFT OUT: {left_out} planted bugs that no change since {commit} affects"
        )
    for reason, count in counts.most_common():
        terminalreporter.write_line(f"{count:4} skipped: {reason}")


def _is_in(item: pytest.Item, path: str) -> bool:
    return item.nodeid.startswith((f"{path}/", f"{path}::"))


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def deep_recursion() -> Generator[None, None, None]:
    """For a test that reaches the recursion limit. If the collector ran there, the finalizers of earlier
    tests' objects would fail.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def moved_clocks(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> MovedClocks:
    """The clocks of the Python processes that the test starts from now on."""
    clocks = MovedClocks(tmp_path_factory.mktemp("clocks"))
    monkeypatch.setenv("PYTHONPATH", str(clocks.folder), prepend=":")
    return clocks


@pytest.fixture(autouse=True)
def _without_handlers_of_commands() -> Generator[None, None, None]:
    """A command that a test runs in this process adds log handlers and sets a level, for later tests too."""
    yield
    logging.getLogger("millpond").setLevel(logging.NOTSET)
    for logger in (logging.root, logging.getLogger("millpond")):
        for handler in list(logger.handlers):
            if type(handler).__module__ == "millpond.cli.session":
                logger.removeHandler(handler)
