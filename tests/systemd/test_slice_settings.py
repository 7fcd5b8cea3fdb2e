"""A pinned service keeps the settings of its slices under a real systemd, once the hint has been run.

The steps are in `slice_settings.py`. `tests/node_vm/inside_firewall.py` checks that the kernel enforces a copy.
"""

import pytest

from tests.systemd.two_boots import run_two_boots, step

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_two_boots("slice_settings", {}, tmp_path_factory)


def test_stock_slices_and_harmless_settings_need_no_step(results):
    seen = step(results, "stock")
    assert [said for said in seen["said"] if "exclusive" not in said or "Warning" in said or "Note" in said] == []
    assert (seen["problems"], seen["slices"]) == ([], ["pinfold-pin.web.slice", "pinfold.slice"])


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("template", ["DevicePolicy=closed", "After=network.target time-sync.target", "Later=", "system-worker.slice"]),
        ("nested", ["TasksMax=40 of team.slice", "TasksMax=60 of team-shop.slice"]),
        ("per_connection", ["MemoryHigh=2G of system-echo.slice", "they add up"]),
        ("not_loaded", ["TasksMax=9 of system-late.slice"]),
    ],
)
def test_pin_fails_and_names_the_settings_until_its_hint_is_run(results, name, settings):
    seen = step(results, name)
    assert seen["rejected"].startswith("error: with this pin")
    assert [each for each in settings if each not in seen["rejected"]] == []
    assert (seen["left"], "exclusive" in seen["pinned"], "Warning" in seen["pinned"]) == ([], True, False)
    assert seen["problems"] == []


def test_later_setting_is_a_problem_in_status_and_doctor_until_the_hint_is_run(results):
    seen = step(results, "added_later")
    for text in (seen["status"], seen["doctor"], seen["resized"]):
        assert "with its pin, web.service loses IPAddress" in text
    assert (len(seen["before"]), seen["after"]) == (2, [])
    assert "pinfold-pin.web.slice web.service; do systemctl set-property" in seen["before"][0]  # for systemd 257
    assert seen["allowed"] == "10.0.0.0/8 11.0.0.0/8 127.0.0.0/8 ::1/128"


def test_existing_pin_can_be_resized_while_a_new_one_fails(results):
    seen = step(results, "added_later")
    assert seen["resized"].startswith("web.service: exclusive CPUs")
    assert seen["new"].startswith("error: with this pin, worker@a.service would lose IPAddress")
    assert "a workload of Docker or systemd-run loses IPAddress" in seen["container"]


def test_copy_that_allows_more_than_the_original_is_a_problem(results):
    seen = step(results, "added_later")
    assert (len(seen["tightened"]), seen["finally"], seen["allowed finally"]) == (2, [], "")


def test_settings_of_a_template_reach_only_its_own_pin_and_outlive_the_allocation(results):
    seen = step(results, "template")
    assert (seen["copy"], seen["memory"], seen["running"]) == (seen["original"], str(1 << 30), [])
    assert "closed" in seen["copy"]
    assert 'Later=it\'s "$(a)" b\n' in seen["text"]
    assert (seen["others"], "exclusive" in seen["again"]) == (["auto", "auto"], True)


def test_lists_of_nested_slices_are_not_merged_and_the_lowest_limit_is_copied(results):
    seen = step(results, "nested")
    assert (seen["devices"], seen["tasks"]) == (["/dev/null /dev/zero r rw", "/dev/null r"], "40")
    assert (len(seen["later"]), seen["finally"], seen["kept"]) == (1, [], ["40", "7"])


def test_limit_of_a_template_with_one_instance_per_connection_is_copied(results):
    seen = step(results, "per_connection")
    assert seen["limit"] == str(2 << 30)
    assert [problem.split()[3] for problem in seen["others"]] == ["plain@a.service", "worker@a.service"]


def test_copy_keeps_what_every_slice_has_and_the_hint_says_what_it_replaces(results):
    seen = step(results, "for_every_slice")
    assert (seen["ports"][0], seen["problems"]) == (seen["ports"][1], [])
    assert "SocketBindDeny" in seen["ports"][1]
    assert "that replaces SocketBindAllow=udp:1, SocketBindDeny=udp of pinfold.slice" in seen["problem"]


def test_pin_outgrows_the_limit_of_its_slice_only_after_the_service_is_taken_out(results):
    seen = step(results, "size_limits")
    assert "stays within MemoryMax=134217728 of system-db.slice, but no longer counts" in seen["within"]
    assert "to take the service out of system-db.slice" in seen["beyond"]
    assert ("exclusive" in seen["moved"], seen["problems"], seen["unpinned"]) == (True, [], ["system.slice"])


def test_copy_survives_a_reboot_if_its_original_does(results):
    before, seen = step(results, "until_reboot"), step(results, "rebooted")
    assert (before["tasks"], before["problems"]) == ("77", [])
    assert (seen["tasks"], seen["problems"], seen["denied"]) == ("infinity", [], "0.0.0.0/0 ::/0")
    assert seen["copy"] == step(results, "template")["original"]
