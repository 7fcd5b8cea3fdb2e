"""Shared pytest setup: the external test vectors, Hypothesis profiles, the `--long` option, and `real` tests in CI."""

import gc
import logging
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import execnet
import pytest
from hypothesis import HealthCheck, settings
from xdist.workermanage import WorkerController

from pinfold.support.log import NonBlockingHandler
from pinfold.support.process.worker import Worker
from pinfold.support.servers.loop import ServingLoop
from tests import rotation
from tests.harness import delays, forked
from tests.harness.collection import StaggeredCollection
from tests.harness.examples import draw_independently, is_property, register_generator, skip_preparations
from tests.harness.reports import BatchedReader, BriefReports, shows_only_outcomes
from tests.harness.sampling import is_light, sample_cases
from tests.harness.scratch import find_parent, is_scratch, scratch_directory
from tests.harness.shared import SHARED

pytest.register_assert_rewrite("tests.reconcile.lifetime_model")

YOUNG_OBJECTS = 100_000  # allocations between two garbage collections; Python's default is 700
MAX_WORKERS = 8  # each one collects all tests, and needs 0.5 GiB of memory
SLOW_MODULE = re.compile(r"^pytestmark = \[?pytest\.mark\.(long|real|shared)\b", re.MULTILINE)
EXHAUSTIVE_TIMEOUT_SECONDS = 3600  # its variants do up to a hundred times the work

# No deadlines: the machines that run this are shared, and a slow moment is not a defect.
settings.register_profile(
    "long", max_examples=30, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("quick", settings.get_profile("long"), max_examples=5)
settings.register_profile(
    "exhaustive",
    max_examples=2000,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="also run the tests marked long, real or shared")
    parser.addoption(
        "--exhaustive", action="store_true", help="run every test, with 2,000 random examples per property"
    )


def _name_tier(config: pytest.Config) -> str:
    if config.getoption("--exhaustive"):
        return "exhaustive"
    return "long" if config.getoption("--long") else "quick"


@pytest.hookimpl(tryfirst=True)  # before pytest-timeout reads its option
def pytest_configure(config: pytest.Config) -> None:
    settings.load_profile(_name_tier(config))
    if config.getoption("--exhaustive") and config.option.timeout is None:
        config.option.timeout = EXHAUSTIVE_TIMEOUT_SECONDS
    if worker := getattr(config, "workerinput", None):
        config.pluginmanager.register(
            StaggeredCollection(int(worker["workerid"].removeprefix("gw")), worker["workercount"])
        )
        forked.SERVER.lender = worker.get("fork_servers")
    elif config.getoption("dist", "no") != "no" and config.getoption("tx") and is_scratch(Path(tempfile.gettempdir())):
        config.pluginmanager.register(SharedForkServers())
    config.add_cleanup(forked.SERVER.close)
    if delays.selected_seed():
        _delay_workers(config)


class SharedForkServers:
    """Lets the parallel workers use the controller's fork servers, each of which takes a second to start."""

    def __init__(self) -> None:
        self._path = Path(tempfile.gettempdir(), "fork-servers")

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        stack = ExitStack()
        stack.enter_context(forked.SERVER.lend(self._path))
        session.config.add_cleanup(stack.close)

    def pytest_configure_node(self, node: WorkerController) -> None:
        node.workerinput["fork_servers"] = str(self._path)


def _delay_workers(config: pytest.Config) -> None:
    """Delay the start of each of pinfold's background threads in this process."""
    run = Worker.run

    def run_late(worker: Worker) -> None:
        delays.delay()
        run(worker)

    patch = pytest.MonkeyPatch()
    patch.setattr(Worker, "run", run_late)
    config.add_cleanup(patch.undo)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module for the default suite if all its tests are in a slower tier."""
    if config.getoption("--long") or config.getoption("--exhaustive") or not collection_path.match("test_*.py"):
        return None
    return True if SLOW_MODULE.search(collection_path.read_text()) else None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    made = yield
    if isinstance(made, list):  # the cases of one test
        sample_cases(made)
    return made


@pytest.hookimpl(tryfirst=True)  # before -m is evaluated
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark `real` and `shared` tests as `long`, and deselect the tiers that were not requested.

    With `--long`, the properties are `long` too, because they then draw more examples.
    """
    try:
        checks = rotation.selected_checks(config)
    except rotation.RotationError as error:
        raise pytest.UsageError(str(error)) from error
    selected, deselected = [], []
    for item in items:
        if item.get_closest_marker("shared") and not SHARED.is_dir():
            item.add_marker(pytest.mark.skip(reason=f"test vectors not found: {SHARED}"))
        if item.get_closest_marker("real") or item.get_closest_marker("shared"):
            item.add_marker(pytest.mark.long)
        if config.getoption("--long") and is_property(item):
            item.add_marker(pytest.mark.long)
        (selected if _is_requested(item, checks) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _is_requested(item: pytest.Item, checks: set[str]) -> bool:
    """Return whether the options select the test's tier, and the rotation its check and its platform."""
    if rotation.current_group() == rotation.OLDEST_GROUP and item.get_closest_marker("kubernetes_1_34"):
        return False
    if item.config.getoption("--exhaustive"):
        return True
    if mark := item.get_closest_marker("exhaustive"):
        return item.config.getoption("--long") and not checks.isdisjoint(mark.args)
    return item.config.getoption("--long") or not item.get_closest_marker("long")


def _cache_bytecode() -> None:
    """Ignore PYTHONDONTWRITEBYTECODE, which many images set. Each process of a run would compile everything again."""
    sys.dont_write_bytecode = False
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None) is not None:
        forked.SERVER = forked.ForkServer()  # it remembers the environment


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Give the default suite a scratch directory. The slower tiers store large images, and test a real disk."""
    _cache_bytecode()
    if config.option.basetemp or config.getoption("--long") or config.getoption("--exhaustive"):
        return (yield)
    with scratch_directory() as directory:
        config.option.basetemp = str(directory / "p")
        return (yield)


def pytest_sessionstart(session: pytest.Session) -> None:
    if hasattr(session.config, "workerinput") and shows_only_outcomes(session.config):
        session.config.pluginmanager.register(BriefReports())
    patch = pytest.MonkeyPatch()
    session.config.add_cleanup(patch.undo)
    if _name_tier(session.config) != "exhaustive":
        draw_independently(patch)
    if _name_tier(session.config) == "quick":
        skip_preparations(patch)


def pytest_xdist_newgateway(gateway: execnet.Gateway) -> None:
    gateway._io._read = BatchedReader(gateway._io.infile).read  # execnet has no setting for this


def pytest_xdist_auto_num_workers() -> int:
    """Return the number of workers for `-n auto`: two for each CPU, because many tests wait for another process."""
    return min(2 * len(os.sched_getaffinity(0)), MAX_WORKERS)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the thousands of collected tests, which takes a tenth of a run."""
    register_generator()
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS)
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before the fixtures start their servers
def pytest_runtest_setup(item: pytest.Item) -> None:
    delays.restart(item.nodeid)
    is_slow = item.get_closest_marker("long") or item.get_closest_marker("exhaustive")
    forked.SERVER.enabled = not is_slow or is_light(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a skipped `real` test in CI, where all its prerequisites must be installed."""
    report = yield
    if os.environ.get("CI") and item.get_closest_marker("real") and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"a real-part test was skipped in CI: {report.longrepr}"
    return report


def pytest_runtest_teardown() -> None:
    """Undo `configure_logging`, whose thread would write one test's log lines into the output of the next."""
    for handler in logging.root.handlers[:]:
        if isinstance(handler, NonBlockingHandler):
            handler.flush()
            logging.root.removeHandler(handler)
            logging.root.setLevel(logging.WARNING)


@pytest.fixture(scope="session")
def shared_dir() -> Path:
    """The directory of the external test vectors. Skips the test if it is missing."""
    if not SHARED.is_dir():
        pytest.skip(f"test vectors not found: {SHARED}")
    return SHARED


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Like pytest's `tmp_path`, but short, because a Unix socket path is limited to 107 bytes.

    A light test keeps its files in memory, as in the default suite.
    """
    in_memory = is_light(request.node)
    path = Path(tempfile.mkdtemp(prefix="t", dir=find_parent() if in_memory else tmp_path_factory.getbasetemp()))
    yield path
    if in_memory or is_scratch(path):  # frees its memory
        shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def loop() -> Iterator[ServingLoop]:
    """A serving loop for the tests of servers."""
    with ServingLoop() as loop:
        yield loop
