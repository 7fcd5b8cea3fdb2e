"""irqbalance bans exactly the exclusive CPUs and its own list."""

import itertools
import random
from contextlib import ExitStack

import pytest

from pinfold.isolation.irqbalance import IrqbalanceBusyError
from pinfold.isolation.rules.cpus import DesiredIsolation
from pinfold.model.cpuset import CPUSet
from tests.harness.faults import nothing
from tests.harness.waiting import wait_until
from tests.isolation.scripted_host import Killed, ScriptedHost, ScriptedIrqbalance, goal, kill_at_write

RELEASED = DesiredIsolation()


@pytest.fixture
def host(tmp_path_factory):
    return ScriptedHost(tmp_path_factory.mktemp("h"))  # short, for the path of a socket


def update(isolator, desired):
    wait_until(lambda: isolator.update_irqbalance_bans(desired) is None, "the ban")


def wait_until_forgotten(host, isolator):
    wait_until(lambda: isolator.update_irqbalance_bans(RELEASED) is None and not host.record.exists(), "the end")


@pytest.mark.parametrize(("own", "expected"), [("", ["2-3", "4", ""]), ("7", ["2-3,7", "4,7", "7"])])
def test_exclusive_cpus_are_banned_in_addition_to_the_configured_list(host, own, expected):
    with ScriptedIrqbalance(host, 50, own).running() as balancer:
        isolator, seen = host.isolator(), []
        for desired in (goal("2-3"), goal("4"), RELEASED):
            update(isolator, desired)
            update(isolator, desired)
            seen.append(balancer.next_round())
        assert (seen, len(balancer.lists)) == (expected, 3)
        wait_until_forgotten(host, isolator)


@pytest.mark.parametrize("restarts", [False, True])
def test_pod_that_is_replaced_within_one_round_leaves_no_ban(host, restarts):
    with ScriptedIrqbalance(host, 50).running() as balancer:
        update(isolator := host.isolator(), goal("1-3"))
        balancer.next_round()
        for desired in (goal(""), goal(""), goal("1")):
            update(isolator := host.isolator() if restarts else isolator, desired)
        assert balancer.next_round() == "1"
        update(isolator, RELEASED)
        assert balancer.next_round() == ""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", range(12))
def test_bans_are_exact_through_any_sequence_of_pods_restarts_and_releases(host, seed):
    chance, isolator, desired, pids = random.Random(seed), host.isolator(), RELEASED, itertools.count(50)
    with ExitStack() as process:
        balancer = process.enter_context(ScriptedIrqbalance(host, next(pids), "7").running())
        for number in range(60):
            event = chance.choices(("pods", "release", "agent", "irqbalance", "round", "poll"), (4, 4, 2, 1, 3, 2))[0]
            if event == "pods":
                desired = goal(str(CPUSet(chance.getrandbits(6) << 1)))
            elif event == "release":
                desired = RELEASED
            elif event == "agent":
                isolator.irqbalance.close()
                isolator = host.isolator()
            elif event == "irqbalance":
                process.close()
                own = chance.choice(("", "0", "3,7"))
                balancer = process.enter_context(ScriptedIrqbalance(host, next(pids), own).running())
            update(isolator, desired)
            if event == "round":
                assert balancer.next_round() == str(balancer.own | desired.exclusive), number
        update(isolator, RELEASED)
        assert balancer.next_round() == str(balancer.own)
        wait_until_forgotten(host, isolator)


@pytest.mark.parametrize("second_pid", [50, 51])
def test_ban_is_sent_again_after_irqbalance_restarts(host, second_pid):
    isolator = host.isolator()
    for pid, own, expected in ((50, "7", "2,7"), (second_pid, "6", "2,6")):
        with ScriptedIrqbalance(host, pid, own).running() as balancer:
            update(isolator, goal("2"))
            assert balancer.next_round() == expected
    assert isolator.update_irqbalance_bans(goal("2")) is None
    assert not host.record.exists()


def test_hung_irqbalance_is_asked_once_and_does_not_delay_another(host):
    isolator = host.isolator()
    with ScriptedIrqbalance(host, 50).running() as hung, ScriptedIrqbalance(host, 51).running() as other:
        hung.accepting.clear()
        wait_until(lambda: isolator.update_irqbalance_bans(goal("2")) and other.lists, "the other ban")
        assert isinstance(isolator.update_irqbalance_bans(goal("2")), IrqbalanceBusyError)
        hung.accepting.set()
        update(isolator, goal("2"))
        assert (hung.next_round(), hung.queries) == ("2", 1)


def test_late_answer_to_an_earlier_query_does_not_end_the_restore(host):
    with ScriptedIrqbalance(host, 50).running() as balancer:
        isolator = host.isolator()
        update(isolator, goal("2"))
        update(isolator, RELEASED)
        balancer.next_round()
        balancer.accepting.clear()
        update(isolator, RELEASED)  # its query is answered with the empty list, but not read
        balancer.accepting.set()
        update(isolator, goal("3"))
        balancer.next_round()
        for desired in (RELEASED, RELEASED, goal("4")):
            update(isolator, desired)
        assert balancer.next_round() == "4"


def test_saved_list_expires_if_irqbalance_reports_further_cpus(host):
    with ScriptedIrqbalance(host, 50).running() as balancer:
        update(isolator := host.isolator(), goal("2"))
        update(isolator, RELEASED)
        balancer.next_round()
        balancer.banned = CPUSet.parse("5")  # as with a CPU that is too hot
        update(isolator, RELEASED)
        assert host.record.exists()
        host.now += 31
        wait_until_forgotten(host, isolator)


def test_oversized_list_is_not_sent(host):
    isolator, every_other = host.isolator(), ",".join(map(str, range(0, 400, 2)))
    with ScriptedIrqbalance(host, 50).running() as balancer:
        wait_until(lambda: "too long" in str(isolator.update_irqbalance_bans(goal(every_other))), "the error")
    assert balancer.lists == []


def test_configured_list_is_restored_after_a_crash_at_any_write(host):
    with ScriptedIrqbalance(host, 50, "7").running() as balancer:
        for point in itertools.count():
            host.strike, isolator = kill_at_write(point), host.isolator()
            try:
                for each in (goal("2"), RELEASED, RELEASED):
                    update(isolator, each)
                    balancer.next_round()
            except Killed:
                host.strike = nothing
            else:
                break
            update(last := host.isolator(), RELEASED)
            assert balancer.next_round() == "7", point
            wait_until_forgotten(host, last)
    assert point > 8
