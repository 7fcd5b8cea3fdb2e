"""Every benchmark runs at its smallest size and writes results that can be read back. Timings are not asserted on."""

import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from benchmarks import record
from benchmarks.__main__ import main
from benchmarks.harness.curve import Curve, Series, fitted_slope
from benchmarks.harness.figure import QUICK, Figure, repeated
from benchmarks.harness.plot import render
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.harness.table import HEAD, amount, cells, markdown_table, text_table
from benchmarks.pinning.latency_probe import serve
from benchmarks.suite import BENCHMARKS, CURVES, Run, run

ROW = Row(
    "restart",
    Figure(1.0, 2.0, 3.0, 4.0, 5),
    reference=Reference("plain", Figure.of([4.0, 5.0])),
    target=Target("p50 < 1 ms", "p50", 1.0),
)
NEED_ROOT = (
    "gate",
    "gate_busy",
    "idle",
    "idle_cgroups",
    "idle_threads",
    "large_node",
    "latency",
    "pod_event_cgroups",
    "startup",
    "systemd",
    "systemd_start",
)
# they extract a release, and only the `real` tests of CI have the git history
NEED_HISTORY = ("commands", "fleet", "reclaim")
NEED_CLUSTER = ("burst", "devices", "kubelet", "placement", "resize", "threads")  # each starts a cluster
# each takes over 30 s at its smallest size
SLOW = ("accountant", "commands", "fleet", "queue_rules", "startup", "systemd", "systemd_start")
CURVE = Curve("c", "A curve", "pods", "ms", (Series("a<b", ((10.0, 1.0), (100.0, 10.0), (1000.0, 100.0))),))


def marked(name: str):
    marks = []
    if name in NEED_ROOT or name in NEED_HISTORY:
        marks.append(pytest.mark.real)
    if name in SLOW:
        marks.append(pytest.mark.exhaustive)
    elif name in NEED_ROOT or name in NEED_HISTORY:
        marks.append(pytest.mark.exhaustive("root-benchmarks"))
    return pytest.param(name, marks=marks)


@pytest.mark.long
@pytest.mark.parametrize("name", [marked(name) for name in (*BENCHMARKS, *CURVES) if name not in NEED_CLUSTER])
def test_results_of_every_benchmark_can_be_saved_and_loaded(name: str, tmp_path: Path) -> None:
    found = run(name, QUICK, lambda: 0.0)
    if found.left_out:
        pytest.skip(found.left_out)
    assert found.rows if name in BENCHMARKS else found.curves
    record.save([found], tmp_path)
    text = (tmp_path / "results.json").read_text()
    assert record.decode(text) == {name: found}
    for row in json.loads(text)["runs"][name]["rows"]:
        figure = row["measured"]
        assert 0 <= figure["least"] <= figure["p50"] <= figure["p99"] <= figure["most"], row["what"]
    for row in found.rows:
        assert row.what in (tmp_path / "results.md").read_text()
    for curve in found.curves:
        ElementTree.parse(tmp_path / f"{curve.name}.svg")
        assert all(len(series.points) >= 1 for series in curve.series)


def test_command_prints_valid_json() -> None:
    result = CliRunner().invoke(main, ["take_cpus", "--quick", "-o", "json"])
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["runs"]["take_cpus"]["rows"]


def test_first_word_of_each_listed_line_is_the_benchmarks_name() -> None:
    lines = CliRunner().invoke(main, ["--list"]).stdout.splitlines()
    assert [line.split()[0] for line in lines] == [*BENCHMARKS, *CURVES]


def test_record_flag_cannot_be_combined_with_quick_flag() -> None:
    assert CliRunner().invoke(main, ["--quick", "--record"]).exit_code == 2


def test_recording_preserves_results_of_other_benchmarks(tmp_path: Path) -> None:
    note = run("take_cpus", QUICK, lambda: 0.0).before
    one, other = (Run(name, (ROW,), (), note, note, 1.0) for name in ("hints", "restart"))
    record.save([one], tmp_path)
    record.save([other], tmp_path)
    assert set(record.decode((tmp_path / "results.json").read_text())) == {"hints", "restart"}


def test_result_row_compares_timing_with_reference_and_target() -> None:
    assert dict(zip(HEAD, cells(ROW), strict=True)) == {
        "what": "restart",
        "p50": "2 ms",
        "p99": "3 ms",
        "range": "1 ms to 4 ms",
        "reference, same run": "plain: 4 ms (4x)",
        "target": "p50 < 1 ms",
        "": "missed, 2.0x the target",
    }
    assert Row.decode(ROW.encode()) == ROW


def test_missed_target_of_zero_has_no_ratio() -> None:
    assert cells(Row("late starts", Figure.of([2]), "", target=Target("none", "most", 0)))[-1] == "missed"


def test_tables_omit_empty_columns() -> None:
    bare = [Row("a", Figure.of([1.0])), Row("b", Figure.of([2.0, 3.0]))]
    assert text_table(bare).splitlines()[0].split() == ["what", "p50", "p99", "range"]
    assert markdown_table([Row("a", Figure.of([1.0]))]).splitlines() == [
        "| what | p50 |",
        "| --- | ---: |",
        "| a | 1 ms |",
    ]


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [
        (0.0123, "ms", "12.3 µs"),
        (1500, "ms", "1.50 s"),
        (0, "ms", "0 ns"),
        (1234.5, "bytes", "1,234 bytes"),
        (2, "", "2"),
    ],
)
def test_amounts_are_scaled_to_a_suitable_unit(value: float, unit: str, text: str) -> None:
    assert amount(value, unit) == text


@pytest.mark.parametrize(
    ("points", "slope"),
    [([(1, 5), (10, 5)], 0.0), ([(1, 1), (10, 10), (100, 100)], 1.0), ([(2, 4), (4, 16)], 2.0), ([(1, 1)], None)],
)
def test_slope_equals_the_power_law_exponent(points: list[tuple[float, float]], slope: float | None) -> None:
    assert fitted_slope(points) == (None if slope is None else pytest.approx(slope))


def test_steep_scaling_is_detected_from_the_larger_input_sizes() -> None:
    bent = Series("bent", ((1.0, 1.0), (10.0, 1.0), (100.0, 1.0), (1000.0, 100.0), (10_000.0, 10_000.0)))
    assert bent.steep
    assert not CURVE.series[0].steep


def test_svg_is_deterministic_and_labels_its_lines() -> None:
    drawn = render(CURVE, "a machine & a day")
    assert drawn == render(Curve.decode(CURVE.encode()), "a machine & a day")
    texts = [each.text for each in ElementTree.fromstring(drawn).iter("{http://www.w3.org/2000/svg}text")]
    assert "a<b  n^1.0" in texts
    assert "a machine & a day" in texts


def test_timing_sample_count_equals_number_of_calls() -> None:
    calls = iter(range(100))
    assert repeated(lambda: next(calls), 0.0, least=7).count == 7
    assert next(calls) == 7


def test_measured_latency_includes_time_queued_behind_a_stalled_request() -> None:
    now, costs = [0.0], iter([3.5, 0.0, 0.0, 0.0, 0.0])

    def advance(seconds: float) -> None:
        now[0] += seconds

    assert serve([1, 2, 3, 4, 5], lambda: advance(next(costs)), lambda: now[0], advance) == [3500, 2500, 1500, 500, 0]
