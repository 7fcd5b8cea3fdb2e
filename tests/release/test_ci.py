"""`.ci/run` selects its stages, runs them in order, and leaves no process behind."""

import re
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.harness.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]


def ci(*arguments):
    return subprocess.run([ROOT / ".ci/run", *arguments], capture_output=True, text=True, timeout=60, check=False)


def schedule(directory, selected, stages):
    """Start the scheduler with these stage functions, in `directory`."""
    script = f"""
        set -euo pipefail
        declare -A follows=([last]="first")
        selected="{selected}" cores=2 work=$(mktemp -d)
        {stages}
        source {ROOT}/.ci/schedule.sh
        STOP_SECONDS=1
        run_stages
    """
    return subprocess.Popen(["bash", "-c", script], cwd=directory, stdout=subprocess.PIPE, text=True)


def results(output):
    table = output.partition("\nSTAGE ")[2]
    return dict(re.findall(r"^(\S+) +(passed|skipped|failed|stopped|not run) .*(?:\d:\d\d|-)$", table, re.M))


def is_running(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_every_vm_scenario_is_a_stage():
    scenarios = [f"vm:{path.stem.removeprefix('test_')}" for path in (ROOT / "tests/node_vm").glob("test_*.py")]
    others = ["lint", "test", "slow", "root", "tools", "cluster", "wheel"]
    assert set(ci("--list").stdout.split()) == {*others, *scenarios}


@pytest.mark.parametrize("name", ["tests", "vm:kube", "lint test", ""])
def test_unknown_stage_is_rejected_before_anything_runs(name):
    done = ci("lint", name)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"no such stage: {name}; choose from: lint " in done.stderr


def test_stage_starts_after_those_that_it_follows(tmp_path):
    stages = 'stage_first() { sleep 1; echo made > file; }; stage_last() { cat file; }; stage_vm() { echo "$1"; }'
    run = schedule(tmp_path, "first last vm:node", stages)
    output = run.communicate(timeout=60)[0]
    assert run.returncode == 0
    assert results(output) == dict.fromkeys(["first", "last", "vm:node", "total"], "passed")
    assert {"made", "node"} <= set(output.splitlines())


def test_stage_waits_for_a_free_core(tmp_path):
    run = schedule(tmp_path, "vm:a vm:b third", "stage_vm() { sleep 1; touch ended; }; stage_third() { ls ended; }")
    assert results(run.communicate(timeout=60)[0])["third"] == "passed"


def test_stage_with_nothing_to_do_is_not_called_passed_and_delays_no_other(tmp_path):
    run = schedule(tmp_path, "first last", 'stage_first() { return "$SKIPPED"; }; stage_last() { :; }')
    output = run.communicate(timeout=60)[0]
    assert (run.returncode, results(output)) == (0, {"first": "skipped", "last": "passed", "total": "passed"})


@pytest.mark.parametrize("end", ["failure", "SIGTERM"])
def test_failed_run_stops_a_stage_that_ignores_signals(tmp_path, end):
    stages = """
        stage_first() { until [ -e fail ]; do sleep 0.05; done; false; echo "went on"; }
        stage_last() { :; }
        stage_hung() { trap '' INT TERM; sleep 300 & echo $! > pid.new; mv pid.new pid; wait; }
    """
    run = schedule(tmp_path, "first last hung", stages)
    wait_until((tmp_path / "pid").exists)
    if end == "failure":
        (tmp_path / "fail").touch()
    else:
        run.terminate()
    output = run.communicate(timeout=60)[0]
    first = "failed" if end == "failure" else "stopped"
    assert run.returncode == (1 if end == "failure" else 143)
    assert results(output) == {"first": first, "last": "not run", "hung": "stopped", "total": "failed"}
    assert "went on" not in output
    wait_until(lambda: not is_running(int((tmp_path / "pid").read_text())), "the end of the stage's child")
