"""A running program follows its container's CPUs. The judge is each thread's affinity in a scripted kernel."""

import errno
import random
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import count

import pytest

from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.daemon.inbox import ControlRequest
from pinfold.enforcement.passes.thread_follower import ThreadFollower
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container, QOSClass
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.daemon.enforce.scripted_threads import ScriptedThreads
from tests.harness.nodes import named
from tests.harness.start_gate import ID, gated, request
from tests.harness.state_managers import T8, rules
from tests.harness.waiting import wait_for_value, wait_until
from tests.policies.nodes import managers, pod

KEY = ContainerCgroup("db", "app", ID)
KERNELS = pytest.mark.parametrize("linux", [(7, 3), (6, 1)], ids=["Linux 7.3", "Linux 6.1"])
RUNNING = 3
cpus = CPUSet.parse


class Program:
    """The container `app` of the pod `db`, on eight CPUs of which CPU 0 is reserved. It outlasts the agent."""

    def __init__(self, folder, linux=(7, 3), cpu="4"):
        self.folder, self.linux, self.cpu = folder, linux, cpu
        self.threads = None
        self.cpu_times = count(step=0.0)
        self.events, self.neighbors = [], []
        self._stack = ExitStack()

    def start_agent(self, under=None, *, finds=None):
        """finds: the requests of the threads of a container that has started without the agent."""
        self._stack.close()

        def prepare(node):
            node.kernel.linux = self.linux
            if self.threads is None:
                self.threads = ScriptedThreads(node.kernel)
                self.group = node.create_cgroup("db")
            else:
                self.threads.attach(node.kernel)
            if finds is not None:
                for group in (self.group.parent, self.group):
                    node.kernel.write(group / "cpuset.cpus", "0-7")
                self.found = [self.threads.start(self.group, cpus(text)) for text in finds]
            node.cgroups.threads = ThreadFollower(node.cgroups.hierarchy, self.threads.scheduler, self.read_cpu_clock)
            node.kubelet.pods = [pod("db", cpu=self.cpu), *self.neighbors]
            node.kubelet.fields["db"] = {"running_containers": (KEY,), "restartable": ("app",)}
            node.kubelet.instances = {ID: ContainerCgroup("db", "app")}

        outputs = {"announce": self.events.append}
        self.node = self._stack.enter_context(
            gated(self.folder, under, connect=False, prepare=prepare, outputs=outputs)
        )
        running = request("db", pod_sandbox_id="p" * 64, state=RUNNING)
        listing = nri.SynchronizeRequest(pods=[running.pod], containers=[running.container])
        self.node.runtime.shake_hands(listing, timeout_millis=60_000)
        self.look()

    def read_cpu_clock(self):
        return next(self.cpu_times)

    def close(self):
        self._stack.close()

    def look(self):
        self.node.daemon.call("look", {})

    def check_threads(self):
        """Run one period's check while the loop is idle."""
        self.look()
        cgroups = self.node.cgroups
        cgroups.threads.begin_period(cgroups.located)
        self.look()  # the loop checks after each request, unless another one waits
        wait_until(lambda: not cgroups.threads._unchecked)
        self.look()

    def add_shared_pod(self, uid, instance):
        """Start a BestEffort pod, and return its container's cgroup."""
        key = ContainerCgroup(uid, "app", instance)
        group = self.node.create_cgroup(uid, QOSClass.BEST_EFFORT, instance)
        self.node.kubelet.instances = {**self.node.kubelet.instances, instance: replace(key, instance="")}
        listed = named(uid, Container("app"))
        listed = replace(listed, status=replace(listed.status, qos_class=QOSClass.BEST_EFFORT))
        self.node.list_pod(listed, running_containers=(key,))
        return group

    def resize(self, cpu):
        self.cpu = cpu
        self.node.list_pod(pod("db", cpu=cpu), **self.node.kubelet.fields["db"])

    def set_neighbor(self, cpu):
        """End the neighbor, and start another one unless `cpu` is empty."""
        self.node.kubelet.pods = [pod("db", cpu=self.cpu)]
        self.look()
        self.neighbors = [pod(f"other-{cpu}", cpu=cpu)] if cpu else []
        self.node.kubelet.pods = [*self.node.kubelet.pods, *self.neighbors]
        self.look()

    def start_thread(self, request=None):
        """By default, the thread requests the CPUs that it finds, as MKL does."""
        return self.threads.start(self.group, request or self.cpuset)

    @property
    def cpuset(self):
        return cpus(self.node.kernel.read(self.group / "cpuset.cpus.effective"))

    def affinity(self, thread):
        return self.threads.read_affinity(thread)

    def status(self):
        (db,) = (each for each in self.node.daemon.call("status", {})["pods"] if each["uid"] == "db")
        return db["containers"][0]

    def messages(self, reason="BoundThreadsMoved"):
        return [event.message for event in self.events if event.reason == reason]


@contextmanager
def running(folder, linux=(7, 3), cpu="4", **start):
    program = Program(folder, linux, cpu)
    try:
        program.start_agent(**start)
        yield program
    finally:
        program.close()


def test_program_that_requested_its_cpus_has_each_new_cpuset(tmp_path):
    with running(tmp_path, cpu="2") as db:
        thread = db.start_thread()
        sizes = []
        for change, cpu in (db.resize, "4"), (db.resize, "2500m"), (db.set_neighbor, "3"), (db.resize, "3"):
            change(cpu)
            assert (db.affinity(thread), db.status()["enforcement"]) == (db.cpuset, "applied")
            sizes.append(len(db.cpuset))
        assert (sizes, db.messages()) == ([4, 8, 5, 3], [])


@KERNELS
def test_bound_thread_stays_on_a_cpu_that_the_container_keeps(tmp_path, linux):
    with running(tmp_path, linux, "2") as db:
        first = db.cpuset
        bound = {db.start_thread(CPUSet.of([cpu])): CPUSet.of([cpu]) for cpu in first}
        for cpu in "5", "2":
            db.resize(cpu)
            assert {thread: db.affinity(thread) for thread in bound} == bound
        assert (db.cpuset, db.messages()) == (first, [])


@KERNELS
def test_owner_is_told_once_when_a_bound_thread_loses_its_cpu(tmp_path, linux):
    with running(tmp_path, linux) as db:
        first = db.cpuset
        bound = {cpu: db.start_thread(CPUSet.of([cpu])) for cpu in first}
        db.resize("2")
        lost = first - db.cpuset
        db.start_agent()
        db.resize("4")
        (message,) = db.messages()
        assert message == (
            f"container app has lost CPUs {lost}, to which its program had bound 2 threads; restart the program so that "
            "it can bind its threads again; to restart it in each resize, set resizePolicy: RestartContainer for cpu"
        )
        assert [db.affinity(bound[cpu]) for cpu in lost] == [db.cpuset] * 2
        assert db.status()["enforcement"] == "applied"


def test_all_threads_are_released_when_a_container_leaves_the_shared_pool(tmp_path):
    with running(tmp_path, cpu="500m") as db:
        db.set_neighbor("5")
        of_small_pool = db.start_thread()
        db.set_neighbor("")
        bound = [db.start_thread(CPUSet.of([cpu])) for cpu in range(1, 8)]
        assert len(db.affinity(of_small_pool)) == 3
        db.resize("4")
        assert {db.affinity(thread) for thread in (of_small_pool, *bound)} == {db.cpuset}
        (message,) = db.messages()
        assert f"has lost CPUs {cpus('1-7') - db.cpuset}, to which its program had bound 3 threads" in message


@pytest.mark.parametrize("cpu", ["2", "500m"])
def test_start_of_a_neighbor_touches_no_thread(tmp_path, cpu):
    with running(tmp_path, cpu=cpu) as db:
        db.start_thread()
        db.set_neighbor("2")
        db.set_neighbor("")
        assert db.threads.calls == 0


def test_program_follows_a_repair(tmp_path):
    with running(tmp_path) as db:
        first = db.cpuset
        whole, bound = db.start_thread(), db.start_thread(CPUSet.of([max(first)]))
        db.start_agent(rules(managers(T8, reserved=f"0,{min(first)}")))
        db.node.daemon.call("repair", {"apply": True, "directory": str(tmp_path / "state")})
        assert (len(db.cpuset), min(first) in db.cpuset) == (4, False)
        assert (db.affinity(whole), db.affinity(bound)) == (db.cpuset, CPUSet.of([max(first)]))


@KERNELS
def test_program_follows_a_resize_that_was_made_without_the_agent(tmp_path, linux):
    with running(tmp_path, linux, "2") as db:
        first = db.cpuset
        whole, bound = db.start_thread(), db.start_thread(CPUSet.of([min(first)]))
        db.cpu = "4"
        db.start_agent()
        assert (len(db.affinity(whole)), db.affinity(bound)) == (4, CPUSet.of([min(first)]))


def test_program_follows_a_cpuset_that_the_runtime_has_written_first(tmp_path):
    with running(tmp_path, cpu="2") as db:
        thread = db.start_thread()
        db.node.kernel.write(db.group / "cpuset.cpus", "1-4")
        db.resize("4")
        assert db.affinity(thread) == db.cpuset == cpus("1-4")


def test_thread_that_starts_during_the_change_follows_too(tmp_path):
    with running(tmp_path, cpu="2") as db:
        parent, short_lived, children = db.start_thread(), db.start_thread(), []

        def clone_once():
            if not children:
                children.append(db.threads.clone(parent))
                db.threads.end(short_lived)

        db.threads.before_call = clone_once
        db.resize("4")
        assert (db.affinity(children[0]), db.status()["enforcement"]) == (db.cpuset, "applied")


@KERNELS
def test_threads_are_right_after_a_write_that_failed_once(tmp_path, linux):
    with running(tmp_path, linux, "2") as db:
        first = db.cpuset
        whole, bound = db.start_thread(), db.start_thread(CPUSet.of([min(first)]))
        write = db.node.kernel.write

        def fail(path, text):
            if str(path) == str(db.group / "cpuset.cpus"):
                raise OSError(errno.EIO, "Input/output error")
            write(path, text)

        db.node.kernel.write = fail
        db.resize("4")
        assert db.cpuset == first
        db.node.kernel.write = write
        db.set_neighbor("1")
        assert (len(db.affinity(whole)), db.affinity(bound)) == (4, CPUSet.of([min(first)]))


@KERNELS
def test_release_frees_the_program_and_resuming_keeps_its_bindings(tmp_path, linux):
    with running(tmp_path, linux) as db:
        first = db.cpuset
        whole, bound = db.start_thread(), db.start_thread(CPUSet.of([min(first)]))
        db.node.daemon.call("release", {"apply": True})
        assert db.affinity(whole) == cpus("0-7")
        db.node.daemon.call("pause", {"on": False})
        assert (db.affinity(whole), db.affinity(bound), db.messages()) == (first, CPUSet.of([min(first)]), [])


def test_container_is_not_applied_until_an_agent_can_move_its_threads(tmp_path):
    with running(tmp_path, cpu="2") as db:
        first = db.cpuset
        whole, bound = db.start_thread(), db.start_thread(CPUSet.of([min(first)]))
        db.threads.error = errno.EPERM
        for step in (lambda: db.resize("4"), lambda: db.set_neighbor("1"), db.start_agent):
            step()
            assert (db.affinity(whole), db.status()["enforcement"]) == (first, "not applied")
        assert db.status()["enforcementReason"] == (
            f"thread {whole} did not follow the cpuset: it may use CPUs {first}, not {db.cpuset} (sched_setaffinity: "
            "Operation not permitted); give the agent CAP_SYS_NICE and that system call, or restart the program"
        )
        db.threads.error = 0
        db.start_agent()
        assert (db.affinity(whole), db.status()["enforcement"]) == (db.cpuset, "applied")
        assert db.affinity(bound) == CPUSet.of([min(first)])


def test_cpuset_is_written_even_if_no_affinity_can_be_read(tmp_path):
    with running(tmp_path, cpu="2") as db:
        db.start_thread()
        db.threads.read_error = errno.EACCES
        db.resize("4")
        assert (len(db.cpuset), db.status()["enforcement"]) == (4, "not applied")
        assert "sched_getaffinity: Permission denied" in db.status()["enforcementReason"]


def test_missing_capability_does_not_matter_to_a_program_without_a_request(tmp_path):
    with running(tmp_path, cpu="2") as db:
        thread = db.threads.start(db.group)
        db.threads.error = errno.EPERM
        db.resize("4")
        assert (len(db.affinity(thread)), db.status()["enforcement"]) == (4, "applied")


def test_threads_of_another_pid_namespace_are_not_taken_for_the_agent(tmp_path):
    with running(tmp_path, cpu="2") as db:
        (db.group / "cgroup.threads").write_text("0\n0\n")
        db.resize("4")
        assert (db.threads.calls, db.status()["enforcement"]) == (0, "not applied")
        assert "host's PID namespace" in db.status()["enforcementReason"]


def test_thread_keeps_requested_cpus_that_its_container_has_gained(tmp_path):
    """It has the whole cpuset afterward, like a thread that an older kernel has reset."""
    with running(tmp_path, cpu="2") as db:
        db.start_agent(rules(managers(T8, reserved="0,1")))
        thread = db.start_thread(cpus("2-7"))
        assert db.affinity(thread) == cpus("2")
        db.node.daemon.call("repair", {"apply": True, "directory": str(tmp_path / "state")})
        assert (len(db.cpuset), db.affinity(thread)) == (2, db.cpuset)


# --- the periodic check ---


@KERNELS
@pytest.mark.parametrize("restarts", [False, True], ids=["same agent", "restarted agent"])
def test_new_thread_that_requests_the_first_cpus_gets_the_present_ones_and_bound_threads_stay(
    tmp_path, linux, restarts
):
    with running(tmp_path, linux, "2") as db:
        first = db.cpuset
        db.resize("5")
        if restarts:
            db.start_agent()
        new = db.start_thread(first)
        bound = {db.start_thread(each): each for each in (cpus("1"), cpus("5"), cpus("1-3"), db.cpuset - first)}
        db.check_threads()
        assert (db.affinity(new), db.status()["enforcement"]) == (db.cpuset, "applied")
        assert {thread: db.affinity(thread) for thread in bound} == bound


def test_thread_that_has_only_the_rest_of_the_first_cpus_gets_the_present_ones(tmp_path):
    with running(tmp_path, cpu="2") as db:
        first = db.cpuset
        db.start_agent(rules(managers(T8, reserved=f"0,{min(first)}")))
        db.node.daemon.call("repair", {"apply": True, "directory": str(tmp_path / "state")})
        thread = db.start_thread(first)
        assert len(db.affinity(thread)) == 1
        db.check_threads()
        assert len(db.affinity(thread)) == 2


def test_program_that_binds_a_thread_to_each_cpu_after_an_increase_from_one_keeps_them_all(tmp_path):
    with running(tmp_path, cpu="1") as db:
        db.resize("3")
        bound = {db.start_thread(CPUSet.of([cpu])): CPUSet.of([cpu]) for cpu in db.cpuset}
        db.check_threads()
        assert {thread: db.affinity(thread) for thread in bound} == bound


def test_thread_with_the_first_cpus_is_not_reported_as_bound_in_the_next_resize(tmp_path):
    with running(tmp_path, cpu="2") as db:
        first = db.cpuset
        db.resize("4")
        thread = db.start_thread(first)
        db.resize("1")
        db.resize("3")
        assert (db.affinity(thread), db.messages()) == (db.cpuset, [])


def test_first_cpus_of_an_earlier_instance_release_no_thread(tmp_path):
    with running(tmp_path, cpu="2") as db:
        first = db.cpuset
        db.resize("4")
        key = ContainerCgroup("db", "app", "d" * 64)
        db.group = db.node.create_cgroup("db", instance=key.instance)
        db.node.kubelet.instances = {key.instance: ContainerCgroup("db", "app")}
        db.node.list_pod(pod("db", cpu="4"), running_containers=(key,))
        bound, worker = db.start_thread(first), db.threads.start_ring_worker(db.group, cpus("0-7"))
        db.check_threads()
        assert (db.affinity(bound), db.affinity(worker)) == (first, db.cpuset)


@pytest.mark.parametrize("given", ["0-7", "1"], ids=["all CPUs", "only a CPU of the neighbor"])
def test_ring_worker_of_a_shared_pod_leaves_the_exclusive_cpus(tmp_path, given):
    with running(tmp_path, cpu="2") as db:
        group = db.add_shared_pod("store", "d" * 64)
        worker, bound = db.threads.start_ring_worker(group, cpus(given)), db.threads.start(group, cpus("0"))
        db.check_threads()
        assert (db.affinity(worker), db.affinity(bound)) == (cpus("0-7") - db.cpuset, cpus("0"))


def test_check_sets_no_affinity_if_all_threads_are_right(tmp_path):
    with running(tmp_path, cpu="2") as db:
        db.start_thread()
        db.threads.before_call = pytest.fail
        db.check_threads()
        assert db.threads.calls == 1


@pytest.mark.parametrize(("error", "remedy"), [(errno.EPERM, "CAP_SYS_NICE"), (errno.EINVAL, "turn off io_uring")])
def test_container_is_not_applied_while_a_stray_thread_cannot_be_moved(tmp_path, error, remedy):
    with running(tmp_path, cpu="2") as db:
        worker = db.threads.start_ring_worker(db.group, cpus("0-7"))
        db.threads.error = error
        db.check_threads()
        status = db.status()
        assert status["enforcement"] == "not applied"
        assert f"thread {worker} did not follow the cpuset: it may use CPUs 0-7, not 1-2" in status["enforcementReason"]
        assert remedy in status["enforcementReason"]
        db.threads.end(worker)
        db.check_threads()
        assert db.status()["enforcement"] == "applied"


def test_check_does_not_mark_a_container_whose_threads_it_cannot_see(tmp_path):
    with running(tmp_path, cpu="2") as db:
        (db.group / "cgroup.threads").write_text("0\n0\n")
        db.check_threads()
        assert (db.threads.calls, db.status()["enforcement"]) == (0, "applied")


def test_loop_checks_in_each_period(tmp_path):
    with running(tmp_path, cpu="2", under=rules(options=LoopOptions(resync_seconds=0.02))) as db:
        for _ in range(2):
            worker = db.threads.start_ring_worker(db.group, cpus("0-7"))
            wait_for_value(lambda worker=worker: db.affinity(worker), db.cpuset)


def start_workers_in_three_containers(db):
    groups = [db.group, db.add_shared_pod("a", "a" * 64), db.add_shared_pod("b", "b" * 64)]
    return [db.threads.start_ring_worker(group, cpus("0-7")) for group in groups]


def test_request_that_arrives_during_the_check_is_handled_before_the_next_container(tmp_path):
    with running(tmp_path, cpu="2") as db:
        start_workers_in_three_containers(db)
        requests, were_handled = [], []

        def submit():
            were_handled.append(all(each.response.done() for each in requests))
            requests.append(ControlRequest("look", {}))
            db.node.inbox.submit(requests[-1])

        db.threads.before_call = submit
        db.check_threads()
        assert were_handled == [True] * 3


def test_check_that_has_used_its_time_continues_in_later_periods(tmp_path):
    with running(tmp_path, cpu="2") as db:
        workers = start_workers_in_three_containers(db)
        db.cpu_times = count(step=0.033)  # each container takes the time of nearly two periods
        strays = []
        for _ in range(4):
            db.node.cgroups.threads.begin_period(db.node.cgroups.located)
            db.look()
            wait_until(lambda: db.node.cgroups.threads._seconds_left <= 0)
            strays.append(sum(db.affinity(each) == cpus("0-7") for each in workers))
        assert strays == [2, 1, 1, 0]


# --- late starts ---


@pytest.mark.parametrize(
    ("boot", "requests"),
    [
        pytest.param("next-boot", ["0-7", "7"], id="bound to another CPU"),
        pytest.param("next-boot", ["0-7"], id="requested what it found"),
        pytest.param("next-boot", ["0-7", "1", "2"], id="bound to its own CPUs"),
        pytest.param("next-boot", ["1-7"], id="bound to more than its own CPUs"),
        pytest.param("next-boot", ["6"], id="inherited the affinity of systemd"),
        pytest.param("this-boot", ["0-7", "7"], id="no reboot"),
    ],
)
def test_threads_of_a_late_start_follow_unless_they_are_bound_to_its_own_cpus(tmp_path, boot, requests):
    with running(tmp_path, cpu="2") as db:
        assert db.cpuset == cpus("1-2")
        db.threads.of_pid_1 = cpus("6")
        db.start_agent(rules(boot_id=boot), finds=requests)
        db.resize("4")
        expected = [cpus(text) if cpus(text) <= cpus("1-2") else db.cpuset for text in requests]
        assert [db.affinity(thread) for thread in db.found] == expected


@KERNELS
def test_bound_thread_stays_if_a_new_agent_finds_that_the_cpuset_was_reset(tmp_path, linux):
    """A daemon-reload can do that on cgroup v1."""
    with running(tmp_path, linux, "2") as db:
        db.start_agent(finds=["0-7", "2"])
        assert ([db.affinity(thread) for thread in db.found], db.messages()) == ([cpus("1-2"), cpus("2")], [])


def test_owner_learns_that_a_late_start_has_lost_a_bound_cpu(tmp_path):
    with running(tmp_path, cpu="2", finds=["0-7", "7"]) as db:
        assert (len(db.messages()), len(db.messages("StartedUnpinned"))) == (1, 1)


# --- generated histories ---


@pytest.mark.sampled(every=16)
@KERNELS
@pytest.mark.parametrize("seed", range(8))
def test_threads_have_the_right_cpus_after_each_step_of_a_history(tmp_path, linux, seed):
    chance = random.Random(seed)
    with running(tmp_path, linux, "2") as db:
        first, followers, bound = db.cpuset, [], {}
        for step in range(25):
            before, was_exclusive, told = db.cpuset, "m" not in db.cpu, len(db.messages())
            if was_exclusive:  # in the shared pool, a program is on its own, as under the static kubelet
                followers.append(db.start_thread())
                if len(before) > 1:
                    cpu = CPUSet.of([chance.choice(list(before))])
                    bound[db.start_thread(cpu)] = cpu
            for thread in [thread for thread, cpu in bound.items() if cpu == first & before]:
                db.threads.end(thread)  # nothing tells it from a thread that has requested the first CPUs
                del bound[thread]
            size = chance.choice(["1", "2", "3", "4", "5", "1500m"])
            match chance.choice(["resize", "resize", "resize without the agent", "neighbor"]):
                case "resize":
                    db.resize(size)
                case "resize without the agent":
                    db.cpu = size
                    db.start_agent()
                case "neighbor":
                    db.set_neighbor(chance.choice(["", "1", "2"]))
            losers = [thread for thread, cpu in bound.items() if not cpu <= db.cpuset]
            if was_exclusive:
                assert len(db.messages()) - told == bool(losers), step
            if "m" in db.cpu or len(db.cpuset) == 1:  # nothing tells these threads from the others any more
                for thread in bound:
                    db.threads.end(thread)
                bound = {}
            else:
                followers += losers
                bound = {thread: cpu for thread, cpu in bound.items() if thread not in losers}
            assert {db.affinity(thread) for thread in followers} <= {db.cpuset}, step
            assert {thread: db.affinity(thread) for thread in bound} == bound, step
            strays = [db.threads.start_ring_worker(db.group, chance.choice([first, cpus("0-7")]))]
            if len(first & db.cpuset) > 1:
                strays.append(db.start_thread(first))
            db.check_threads()
            assert {db.affinity(thread) for thread in strays} == {db.cpuset}, step
            assert all(db.affinity(thread) == cpu or cpu == first & db.cpuset for thread, cpu in bound.items()), step
            assert db.status()["enforcement"] == "applied", step
